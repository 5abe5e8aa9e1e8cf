"""Admit all jobs of a canvas, a batch or an event, or refuse them all before the first is published.

The task sender sees one message at a time. So this module works out the queue and the tenant of each member beforehand,
and the messages then pass unchecked. ``upstream/patches.py`` applies the wrappers at the end.

Floods are usually written as generators, whose size is unknown, so a group's generator is read to its end first. A
tenant or a queue that a task class sets in ``apply_async`` is not seen beforehand, so that backlog refuses the group
only if it is already full.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from dataclasses import replace
from functools import wraps
from itertools import islice
from typing import Any

from celery import Celery, canvas

from celery_strategies.broker.models.messages import get_section
from celery_strategies.publishing.backlog_limit.counting import (
    BacklogLimit,
    CountedCall,
    current_call,
)
from celery_strategies.publishing.backlog_limit.runs import BacklogId, continues_accepted_work
from celery_strategies.publishing.tenant import describe_signature, get_tenant_spec, resolve_headers
from celery_strategies.upstream.app import unwrap_app


@contextmanager
def _publish_as(call: CountedCall) -> Iterator[None]:
    """Make the messages that the block publishes the parts of one call."""
    token = current_call.set(call)
    try:
        yield
    finally:
        current_call.reset(token)


def accept_all() -> AbstractContextManager[None]:
    """Return a context manager in which nothing is refused."""
    return _publish_as(CountedCall(has_begun=True))


def admit_all_or_none(
    app: Celery,
    signatures: Sequence[Any],
    args: Sequence[object] | None = None,
    options: Mapping[str, Any] | None = None,
) -> AbstractContextManager[None]:
    """Return a context manager in which some signatures can be published, or raise BacklogFullError for all of them.

    Args:
        app: Their app.
        signatures: Tasks or canvases. Their later steps do not count, because they do not wait yet.
        args: The positional arguments with which they are called.
        options: The other arguments of ``apply_async``, such as ``kwargs`` and ``queue``.
    """
    app = unwrap_app(app)
    sender = None if app.conf.task_always_eager else app.amqp.send_task_message
    limit = getattr(sender, "backlog_limit", None)
    if not isinstance(limit, BacklogLimit) or current_call.get():
        return nullcontext()
    given = {name: value for name, value in (options or {}).items() if value is not None}
    return _publish_as(_admit_signatures(limit, signatures, args or (), given))


def _admit_signatures(
    limit: BacklogLimit,
    signatures: Sequence[Any],
    args: Sequence[object],
    options: Mapping[str, Any],
) -> CountedCall:
    """Raise BacklogFullError unless all jobs that some signatures publish at once may be published."""
    if continues_accepted_work(options) or any(map(_is_replacement, signatures)):
        return CountedCall(has_begun=True)
    sizes = Counter(
        backlog
        for signature in signatures
        for backlog in _predict_backlogs(limit, signature, args, options)
    )
    if sizes:
        with limit.app.producer_or_acquire(options.get("producer")) as producer:
            limit.check_call(producer, sizes)
        limit.record(sizes)
    return CountedCall(checked=sizes)


def _predict_backlogs(
    limit: BacklogLimit, signature: Any, args: Sequence[object], options: Mapping[str, Any]
) -> Iterator[BacklogId]:
    """Yield the limited backlog of each job that a signature publishes when it is called."""
    app = limit.app
    signature = canvas.maybe_signature(signature, app)
    if isinstance(signature, canvas.chunks):
        signature = signature.group()
    options = {**signature.options, **options}
    if (members := _get_first_members(signature)) is not None:
        for member in members:
            yield from _predict_backlogs(limit, member, (*args, *signature.args), options)
        return
    job = describe_signature(app, {**signature, "options": options}, args)
    if not signature.immutable:
        job = replace(job, kwargs={**job.kwargs, **options.get("kwargs", {})})
    task = app.tasks.get(job.task)
    route = {
        name: value
        for name in ("queue", "exchange", "routing_key")
        if (value := options.get(name) or getattr(task, name, None))
    }
    route = app.amqp.router.route(route, job.task, job.args, job.kwargs, task)
    queue = limit.find_queue(route)
    if queue and limit.settings.get_max_backlog(queue):
        spec = get_tenant_spec(limit.settings)
        job = replace(job, queue=queue)
        headers, _ = resolve_headers(spec, job, limit.settings, is_retry=False, parent=None)
        if backlog := limit.find_backlog(route, headers):
            yield backlog


def _is_replacement(signature: dict[str, Any]) -> bool:
    """Return whether ``Task.replace()`` publishes a signature. It may have chained the job's later steps to it."""
    if get_section(signature, "options").get("replaced_task_nesting"):
        return True
    steps = signature["kwargs"]["tasks"] if signature.get("subtask_type") == "chain" else ()
    return any(map(_is_replacement, islice(steps, 1)))


def _get_first_members(signature: canvas.Signature[Any]) -> Iterable[Any] | None:
    """Return the parts of a canvas that are published when it is called, or None for a single job."""
    parts: Any = signature.kwargs
    if signature.subtask_type == "chain":
        return islice(parts["tasks"], 1)
    if signature.subtask_type == "group":
        return parts["tasks"]
    if signature.subtask_type == "chord":
        header = parts["header"]
        return [header] if isinstance(header, dict) else header
    return None


def wrap_canvas_apply_async(apply_async: Callable[..., object]) -> Callable[..., object]:
    """Return an ``apply_async`` that refuses a group or a chain before Celery publishes or subscribes to any part."""

    @wraps(apply_async)
    def apply_all_or_none(
        signature: Any, /, args: Any = None, kwargs: Any = None, *rest: object, **options: Any
    ) -> object:
        with admit_all_or_none(
            signature.app, [signature], args, {**signature.options, **options, "kwargs": kwargs}
        ):
            return apply_async(signature, args, kwargs, *rest, **options)

    return apply_all_or_none


def wrap_chord_run(run: Callable[..., object]) -> Callable[..., object]:
    """Return a ``run`` that refuses a chord before the result backend has stored anything for it."""

    @wraps(run)
    def run_all_or_none(
        chord: Any, /, header: Any, body: Any, partial_args: Any, *rest: object, **options: Any
    ) -> object:
        with admit_all_or_none(header.app, [header], partial_args, {**chord.options, **options}):
            return run(chord, header, body, partial_args, *rest, **options)

    return run_all_or_none


def wrap_call_errbacks(call_errbacks: Callable[..., object]) -> Callable[..., object]:
    """Return a method whose errbacks pass also outside a job, as in the main process after a hard time limit."""

    @wraps(call_errbacks)
    def call_and_accept(*args: object, **options: object) -> object:
        with accept_all():
            return call_errbacks(*args, **options)

    return call_and_accept
