"""Find the slot of a running job from inside its task."""

from __future__ import annotations

import sys
from typing import TYPE_CHECKING, Any

from celery_strategies.upstream import task_stack

if TYPE_CHECKING:
    from celery_strategies.execution.tasks import TaskSlot

#: The slots of this process that are running a job, by ``get_attempt_key``.
running_slots: dict[tuple[str, str], TaskSlot] = {}


def get_attempt_key(request: Any) -> tuple[str, str]:
    """Identify a run by the dict or the context of its request. A retry, with the same task id, may run beside it."""
    return str(request.get("id")), str((request.get("properties") or {}).get("delivery_tag"))


def get_current_slot() -> TaskSlot | None:
    """Return the slot of the job in whose code the caller runs, if any."""
    # The bottom of the stack is the job itself. Above it are tasks that the job has called directly.
    for task in task_stack.stack:
        return running_slots.get(get_attempt_key(task.request_stack.stack[0]))
    return None


def find_slot(task_id: object) -> TaskSlot | None:
    """Return the slot that runs a job. The caller may also be a thread that the job has started."""
    slot = get_current_slot()
    if slot is not None and str(slot.request.id) == str(task_id):
        return slot
    attempts = reversed(running_slots.copy().items())
    return next((slot for (job_id, _), slot in attempts if job_id == str(task_id)), None)


def is_in_eager_call() -> bool:
    """Return whether the caller runs in ``Task.apply()``, which handles the exceptions that a worker would."""
    return any(task.request.is_eager for task in task_stack.stack)


def note_raised_exception(task_id: object, **_: object) -> None:
    """Tell a job's slot which exception is being handled. This is a receiver of ``task_failure``."""
    if slot := find_slot(task_id):
        slot.raised = sys.exc_info()[1]


def fencing_token() -> int | None:
    """Return the fencing token of the lock under which the running job was fetched.

    A queue's token increases whenever its lock passes to another worker. A system that stores the highest token it has
    seen, and refuses lower ones, cannot be changed by a worker that has been replaced but is still running.

    Returns:
        The token, or None outside a job and in queues without a single active consumer.

    Example:
        ```python
        @app.task
        def post(account, amount):
            ledger.post(account, amount, token=fencing_token())
        ```
    """
    slot = get_current_slot()
    return slot.reservation.fencing_token if slot else None
