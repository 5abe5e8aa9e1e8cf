"""The ways in which a delivery can end. ``Delivery.settle`` writes each of them to Redis."""

from __future__ import annotations

import random
import time
from collections.abc import Sequence
from dataclasses import dataclass

from celery_strategies.broker.models import (
    FailureCause,
    LimitId,
    Placement,
    RaisedError,
    RequeueReason,
)


class Outcome:
    """How a delivery ends."""


class Finished(Outcome):
    """The job has run, and its message is no longer needed. The slot's next fetch acks it."""


class Discarded(Outcome):
    """The job has expired or was revoked. Its message is deleted, and its tenant and limits are not charged."""


class Throttled(Outcome):
    """The job waits in Redis for a limit or a pause. The script that refused the job has ended its reservation."""


class Lost(Outcome):
    """The worker has lost its lease, and Redis has already taken the job back."""


@dataclass
class Requeued(Outcome):
    """The message returns to its queue. It is kept as failed instead if it was acked, or has crashed too often."""

    reason: RequeueReason


@dataclass
class Scheduled(Outcome):
    """The job waits in Redis until *due_at*, a Unix time in seconds."""

    due_at: float
    placement: Placement


def postpone(delay: float) -> Scheduled:
    """Offer a job that this worker cannot run now to all workers after about *delay* seconds, in its old position."""
    return Scheduled(time.time() + delay * random.uniform(0.5, 1.5), Placement.KEEP_POSITION)


@dataclass
class BackedOff(Outcome):
    """The job has raised ``Backoff``. The fields are the arguments of ``Store.back_off``."""

    properties: str
    delay: float
    target: Sequence[LimitId] | str
    starts_over: bool


@dataclass
class Yielded(Outcome):
    """The job has stopped at a checkpoint, and resumes later from these properties of its record."""

    properties: str


@dataclass
class Failed(Outcome):
    """The job has run, and Celery has recorded its failure. The message is kept, so that it can be retried."""

    error: RaisedError
    #: If False, the job is kept only to stop its ordered sequence, and cannot be retried.
    with_arguments: bool = True


@dataclass
class Aborted(Outcome):
    """The job cannot be run or completed. The message is kept, and a slot later reports the failure to its callers."""

    reason: str
    cause: FailureCause
    traceback: str = ""
