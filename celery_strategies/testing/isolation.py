"""Keep a worker in the test's process from disturbing the test, and from leaving changes behind."""

from __future__ import annotations

import os
from collections.abc import Awaitable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager
from importlib import import_module
from unittest.mock import patch

from celery import Celery

from celery_strategies.upstream.worker import ORIGINAL_RUN, TRACER
from celery_strategies.utils import override_item
from celery_strategies.worker.execution import django
from celery_strategies.worker.execution.coroutines import CoroutineJob, event_loop, run_blocking

#: What a remote control command can change in a task.
CONTROLLED_ATTRIBUTES = ("rate_limit", "time_limit", "soft_time_limit")


@contextmanager
def isolate_worker(app: Celery) -> Iterator[None]:
    """Keep Django's database connections open inside the block. Afterwards, stop the event loop of async tasks."""
    with ExitStack() as stack:
        # Celery connects the fixup's receivers if any other worker has started in this process.
        stack.enter_context(patch("celery.fixups.django.DjangoWorkerFixup.close_database"))
        for task in app.tasks.values():
            for name in CONTROLLED_ATTRIBUTES:
                stack.enter_context(override_item(vars(task), name, getattr(task, name)))
        stack.callback(event_loop.close)
        yield


def skip_system_checks() -> AbstractContextManager[None]:
    """Return a context manager in which importing an app's tasks does not run Django's checks, which can be slow."""
    return override_item(os.environ, "CELERY_SKIP_CHECKS", "1")


@contextmanager
def restore_tasks(app: Celery) -> Iterator[None]:
    """Remove the tracers and the wrappers that a worker installs inside the block."""
    names = ("run", "update_state", "replace", "retry", "strategies_async", ORIGINAL_RUN, TRACER)
    saved = [
        (vars(task), {name: vars(task)[name] for name in names if name in vars(task)})
        for task in app.tasks.values()
    ]
    try:
        yield
    finally:
        for attributes, previous in saved:
            for name in names:
                attributes.pop(name, None)
            attributes.update(previous)


def run_coroutine(job: CoroutineJob) -> object:
    """Run a job's coroutine. Its queries through Django's ORM use the caller's connections, and so its transaction."""
    if not django.is_active():
        return run_blocking(job)
    connections = import_module("django.db").connections
    sync = import_module("asgiref.sync")
    own = connections.all()

    def adopt_connections() -> None:
        for connection in own:
            connections[connection.alias] = connection

    async def run_with_shared_connections(coroutine: Awaitable[object]) -> object:
        async with sync.ThreadSensitiveContext():
            await sync.sync_to_async(adopt_connections)()
            return await coroutine

    # Django's live server shares a connection in the same way. The caller waits, so only one thread uses it.
    with ExitStack() as stack:
        for connection in own:
            connection.inc_thread_sharing()
            stack.callback(connection.dec_thread_sharing)
        with patch.object(django, "run_with_own_connections", run_with_shared_connections):
            return run_blocking(job)
