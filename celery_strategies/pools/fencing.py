"""What the job that runs can ask about itself."""

from __future__ import annotations

from celery._state import _task_stack  # type: ignore[attr-defined]

#: The terms under which running jobs were fetched, by the ids of their tasks.
terms: dict[str, int | None] = {}


def fencing_term() -> int | None:
    """Return the term of the lock under which the running job was fetched.

    None for jobs of queues without a single active consumer. Terms of a queue only rise: a system that remembers the
    highest one that it has seen, and refuses lower ones, cannot be changed by a worker that was replaced and does not
    know it yet.
    """
    # What the worker has called comes first, then what that has called itself.
    for task in _task_stack.stack:
        return terms.get(task.request_stack.stack[0].id)
    return None
