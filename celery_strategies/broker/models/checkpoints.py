"""A job's checkpoint, as it is stored in the job's message.

The checkpoint is a property of the message, so it goes wherever the job goes: back to its queue, to the failed jobs,
or to another queue. It also ends with the job, and no script has to delete it.
"""

from __future__ import annotations

import json
import math
from collections.abc import Sequence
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

    @property
    def has_yielded(self) -> bool:
        """Whether the job has yielded, and has not resumed yet."""
        return self.run_time is not None

    @classmethod
    def from_envelope(cls, envelope: Envelope) -> Checkpoint | None:
        """Return the checkpoint of a message, if it has a well-formed one."""
        fields = envelope["properties"].get(CHECKPOINT_PROPERTY)
        if not isinstance(fields, dict):
            return None
        found = cls._make(map(fields.get, cls._fields))
        numbers = [each for each in (found.progress, found.run_time) if each is not None]
        has_texts = all(isinstance(each, str) for each in found[:3])
        has_numbers = all(is_number(each) and 0 <= each < math.inf for each in numbers)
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
    """Which waiting jobs compete with a running one for its slot. See ``lua/fair_share/_preemption.lua``."""

    #: The job's time slice, in seconds.
    time_slice: float
    #: The queues of the job's worker, in rank order.
    queues: Sequence[QueueSpec]
    #: The name of the worker's strategy, and whether priorities count across its queues.
    strategy: str = "priority"
    across_queues: bool = False


def with_checkpoint(message: bytes, checkpoint: Checkpoint | None, **properties: object) -> bytes:
    """Return a stored message with another checkpoint, or with none. *properties* are set too."""
    envelope = json.loads(message)  # Typed values stay as they are.
    envelope["properties"].pop(CHECKPOINT_PROPERTY, None)
    # First, because the end of a message must have its delivery tag: see FINGERPRINT_BYTES.
    first = {CHECKPOINT_PROPERTY: checkpoint._asdict()} if checkpoint else {}
    envelope["properties"] = {**first, **envelope["properties"], **properties}
    return json.dumps(envelope).encode()
