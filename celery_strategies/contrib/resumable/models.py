"""A job's checkpoint.

Redis keeps it in the job's record, and a worker sees it as a property of the message. It is written into the message
only when that is published again: as a retry, or back to Kombu's list. So it goes wherever the job goes.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from enum import Enum
from typing import NamedTuple

from celery_strategies.broker.constants import CHECKPOINT_PROPERTY
from celery_strategies.broker.models.ids import QueueSpec
from celery_strategies.broker.models.messages import Envelope
from celery_strategies.utils import is_number


class Checkpoint(NamedTuple):
    """What a job has saved with ``checkpoint()``."""

    #: The serialized state in Base64, and Kombu's content type and encoding of it. Empty if the job has no state.
    state: str = ""
    content_type: str = ""
    content_encoding: str = ""
    #: From 0 to 1, if the job has reported it.
    progress: float | None = None
    #: The seconds for which the job has run. Set only from a yield until the job resumes.
    run_time: float | None = None
    #: Whether the task has had its ``SoftTimeLimitExceeded``. Counts only together with ``run_time``.
    has_soft_timed_out: bool = False
    #: Whether the state was reached under a lock. It is then void unless the job has kept that.
    is_locked: bool = False

    @property
    def has_yielded(self) -> bool:
        """Whether the job has yielded, and has not resumed yet."""
        return self.run_time is not None

    def as_properties(self) -> dict[str, object]:
        """Return the checkpoint as a property of a message."""
        return {CHECKPOINT_PROPERTY: self._asdict()}

    @classmethod
    def from_envelope(cls, envelope: Envelope) -> Checkpoint | None:
        """Return the checkpoint of a message, if it has a well-formed one."""
        fields = envelope["properties"].get(CHECKPOINT_PROPERTY)
        if not isinstance(fields, dict):
            return None
        found = cls._make(map(fields.get, cls._fields))
        numbers = [number for number in (found.progress, found.run_time) if number is not None]
        has_texts = all(isinstance(text, str) for text in found[:3])
        has_numbers = all(is_number(number) and 0 <= number < math.inf for number in numbers)
        return found if has_texts and has_numbers else None


class Verdict(Enum):
    """What Redis tells a job at a checkpoint."""

    CONTINUE = "continue"
    #: Another job waits, and this one must give its slot to that.
    YIELD = "yield"
    #: The job is revoked.
    CANCEL = "cancel"
    #: The worker has lost its lease, and another copy of the job goes on. Nothing was saved.
    REQUEUED = "requeued"
    #: Redis knows neither the reservation nor another copy. Nothing was saved.
    LOST = "lost"


class Competition(NamedTuple):
    """Which waiting jobs compete with a running one for its slot. See ``lua/_preemption.lua``."""

    #: The job's time slice, in seconds.
    time_slice: float
    #: The queues of the job's worker, in rank order.
    queues: Sequence[QueueSpec]
    #: The name of the worker's strategy, and whether priorities count across its queues.
    strategy: str = "priority"
    across_queues: bool = False
    #: The rank of each queue that has one.
    ranks: Mapping[str, int] | None = None
