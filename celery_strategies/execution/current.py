"""The current job: the delivery in whose code the caller runs."""

from __future__ import annotations

from contextvars import ContextVar
from typing import Protocol

from celery_strategies.broker.models import Reservation


class CurrentDelivery(Protocol):
    """What the functions that tasks call need of a ``TaskDelivery``."""

    reservation: Reservation

    def may_back_off(self) -> bool:
        """Return whether the job may raise ``Backoff`` again."""


#: Set while Celery's tracer runs. Coroutines, and threads that copy the context, keep it even after the job has ended.
current_delivery: ContextVar[CurrentDelivery | None] = ContextVar("current_delivery", default=None)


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
    delivery = current_delivery.get()
    return delivery.reservation.fencing_token if delivery else None
