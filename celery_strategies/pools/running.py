"""Find the slot of a running job from inside its task."""

from __future__ import annotations

import sys
from typing import TYPE_CHECKING

from celery_strategies.upstream import task_stack

if TYPE_CHECKING:
    from celery_strategies.pools.tasks import TaskSlot

#: The slots of this process that are running a job, by task id as a string.
running_slots: dict[str, TaskSlot] = {}


def get_current_slot() -> TaskSlot | None:
    """Return the slot of the job in whose code the caller runs, if any."""
    # The bottom of the stack is the job itself. Above it are tasks that the job has called directly.
    for task in task_stack.stack:
        return running_slots.get(str(task.request_stack.stack[0].id))
    return None


def note_raised_exception(task_id: object, **_: object) -> None:
    """Tell a job's slot which exception is being handled. This is a receiver of ``task_failure``."""
    if slot := running_slots.get(str(task_id)):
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
