"""What the copies of a job that runs twice know of each other. ``worker/execution/copies.py`` has the rules."""

from __future__ import annotations

from typing import NamedTuple

from celery_strategies.broker.models.cancellations import CancelReason


class RunStatus(NamedTuple):
    """What a running job learns from Redis before it goes on to what follows it."""

    #: Which call has marked the job, if any.
    cancelled: CancelReason | None
    #: Whether the job's worker has lost its lease, so that the job was given to another, or may be at any moment.
    is_lost: bool
    #: What other copies of the job have done.
    marks: frozenset[str]
