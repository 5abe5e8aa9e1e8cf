"""Failed jobs, and how many of them are kept."""

from __future__ import annotations

from enum import Enum
from typing import NamedTuple

from celery_strategies.broker.constants import RETENTION_MAX_AGE, RETENTION_MAX_JOBS
from celery_strategies.broker.models.ids import DeliveryTag


class FailureCause(Enum):
    """Why a job was kept as failed. The cause decides the exception on Celery's failure path."""

    WORKER_LOST = "worker_lost"
    NOT_REGISTERED = "not_registered"
    #: The message cannot be decoded, or is not a valid task.
    INVALID = "invalid"
    #: An exception outside the task, for example in the result backend or in the key function of a limit.
    ERROR = "error"
    #: ``revoke(terminate=True)`` has ended the job, but the result backend has not stored that.
    TERMINATED = "terminated"
    #: Celery has already taken its failure path.
    REPORTED = "reported"

    @classmethod
    def _missing_(cls, value: object) -> FailureCause:
        """Accept a cause that a later release has added."""
        return cls.ERROR


class Disposal(Enum):
    """What becomes of a failed job once Celery's failure path no longer needs its message."""

    KEEP = "keep"
    #: The job has succeeded after all.
    DELETE = "delete"
    #: Because of ``keep_failed=False``. A record stays, without them, only if it has stopped its ordered sequence.
    DELETE_ARGUMENTS = "delete_arguments"
    #: The caller has hidden the arguments. The job stays with its error, and with them only if it stops its sequence.
    KEEP_ERROR = "keep_error"


class PendingReport(NamedTuple):
    """A failed job that a slot has claimed, to take Celery's failure path for it."""

    queue: str
    #: With the delivery tag, the reference identifies this failure of the job.
    reference: bytes
    tag: DeliveryTag
    message: bytes
    reason: str
    cause: FailureCause
    #: Starts at 1.
    attempt: int
    #: Whether the job had started.
    started: bool
    #: When the job was fetched, as Unix time in seconds on this machine's clock.
    fetched_at: float


class ExceptionDetails(NamedTuple):
    """The exception with which a job has failed."""

    #: The name of its class.
    name: str
    message: str
    traceback: str


class Retention(NamedTuple):
    """How many failed jobs are kept. Only jobs that have run count.

    The oldest is dropped first. If one tenant has over a quarter of them, that tenant's oldest is dropped instead.

    Attributes:
        max_jobs: The number of jobs in each queue. 0 keeps none.
        max_bytes: The memory that the jobs of all queues may take in Redis. None stands for a tenth of
            ``maxmemory``, up to 50 MB.
        max_age: Seconds since a job has failed.
    """

    max_jobs: int = RETENTION_MAX_JOBS
    max_bytes: int | None = None
    max_age: int = RETENTION_MAX_AGE
