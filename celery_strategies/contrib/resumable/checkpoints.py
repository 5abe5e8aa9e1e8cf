"""The functions with which a long job reports its progress and saves its state, and at which it can be interrupted."""

from __future__ import annotations

from collections.abc import Awaitable
from typing import Any

from kombu.serialization import prepare_accept_content

from celery_strategies.contrib.resumable.checkpointer import Checkpointer
from celery_strategies.contrib.resumable.job import get_job_checkpointer
from celery_strategies.contrib.resumable.models import Checkpoint
from celery_strategies.errors import CheckpointError
from celery_strategies.upstream import worker as upstream
from celery_strategies.upstream.app import task_stack
from celery_strategies.utils import is_number
from celery_strategies.worker.execution.coroutines import direct_call
from celery_strategies.worker.execution.current import get_current_delivery
from celery_strategies.worker.execution.delivery import TaskDelivery


def checkpoint(state: object = ..., progress: float | None = None) -> Awaitable[None]:
    """Report the running job's progress, and let the job be interrupted here.

    In a task with `resumable=True`, this also saves the state, and the job may yield its slot. The task is then called
    again with the same arguments, and `last_checkpoint()` returns the state. So call this only when the work so far is
    committed. Inside a Django transaction, it saves no state, does not yield, and issues a `RuntimeWarning`.

    A call takes at most one round trip to Redis. Beyond ten calls a second, most take none, and their state is saved by
    a later call or when the job stops. Under a stock worker, in eager mode and in a direct call, the state is checked
    but not saved, and the job is never interrupted.

    Args:
        state: What a resumable job needs in order to go on, such as a cursor. The task's serializer must turn it into
            at most 64 KiB. None deletes the state. A call with None, or without a state, does not yield.
        progress: A fraction from 0 to 1, for commands and the dashboard. By default, it stays as it is.

    Returns:
        An object that an `async def` task should await. Otherwise the event loop does not wait for Redis, and an
        interruption comes one checkpoint later.

    Raises:
        JobInterrupted: The job must stop. This is not an `Exception`, so `except Exception` lets it pass.
        CheckpointError: The state is too large or cannot be serialized, the job's state belongs to a `checkpointed()`
            loop, or the progress is not such a fraction.

    Example:
        ```python
        @app.task(resumable=True)
        def export(account, pages):
            for page in range(last_checkpoint(default=0), pages):
                write(account, page)
                checkpoint(page + 1, progress=(page + 1) / pages)
        ```
    """
    if progress is not None and not (is_number(progress) and 0 <= progress <= 1):
        raise CheckpointError(f"checkpoint: progress = {progress!r}: must be a number from 0 to 1")
    checkpointer = get_checkpointer()
    if checkpointer.loop and state is not None and state is not ...:
        raise CheckpointError(
            "checkpoint: the job's state is the position of its checkpointed() loop. Pass only a progress"
        )
    return checkpointer.save(state, progress)


def last_checkpoint(default: Any = None) -> Any:
    """Return the state of a resumable job's last `checkpoint()`, which may be from an earlier run of the job.

    A job has such a state after it has yielded, after a `Backoff` or a retry with the same arguments, and when it runs
    again after a crash, unless it has given up a `@limit(to=1)` meanwhile. The state has been through the task's
    serializer: JSON turns a tuple into a list.

    A job that has stopped halfway fails with `CheckpointError` if it then returns without having called this, entered
    its `checkpointed()` loop, or deleted its state with `checkpoint(None)`. One that has lost its lock must do more
    than call this: it must enter its loop, or save or delete a state.

    Args:
        default: The result if the job has no state. A task without `resumable=True` never has one.

    Raises:
        CheckpointError: The state cannot be decoded, or its signature is wrong.
    """
    state = get_checkpointer().load()
    return default if state is None else state


def get_checkpointer() -> Checkpointer:
    """Return the current job's checkpointer, unless the caller is in a task that the job has called or applied."""
    delivery = get_current_delivery()
    call = direct_call.get()
    if call is None:
        if isinstance(delivery, TaskDelivery) and not upstream.is_nested(delivery.request.task):
            return get_job_checkpointer(delivery)
        if task_stack.top is None:
            return Checkpointer()
    task, request = call or (task_stack.top, task_stack.top.request)
    # A recursive call gets a copy of its caller's attributes.
    attribute = f"_checkpointer_{id(request)}"
    if attribute not in vars(request):
        # A stock worker may have taken the job over, as in a rollback. It must not start over.
        is_job = not delivery and not upstream.is_nested(task)
        properties = (is_job and request.get("properties")) or {}
        vars(request)[attribute] = Checkpointer(
            task,
            str(request.id),
            (request.args, request.kwargs),
            Checkpoint.from_envelope({"properties": properties}),
            prepare_accept_content(task.app.conf.accept_content) or (),
        )
    return vars(request)[attribute]
