"""What is known about a backlog, and what the comparison of a factor finds."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field
from enum import Enum, auto
from typing import Literal, NamedTuple

from celery_strategies.admin.diagnosis.slot_history import SlotHistory
from celery_strategies.contrib.stats.models import UsageByTenant

type Factor = Literal["arrivals", "run times", "slots"]

#: In seconds. Shorter waits are those of a fleet that is merely busy.
MIN_WAIT = 10
#: Arrivals and run times have moved if they have risen by this fraction.
MIN_RISE = 0.3


class WaitingJob(NamedTuple):
    """What the checks know of a waiting job."""

    queue: str
    #: An empty string if the message names none.
    task: str
    tenant: str | None
    #: The seconds since its publication. None if unknown.
    age: float | None


class BusySlot(NamedTuple):
    """A running job."""

    queue: str
    task: str
    worker: str
    #: For how many seconds it has run.
    age: float


@dataclass(frozen=True)
class Congestion:
    """The jobs that wait for the slots of some workers, and the history of the queues that use those slots."""

    now: float
    #: The queues in which jobs wait.
    queues: Sequence[str]
    #: How many jobs lack only a slot, and for how many seconds the oldest has.
    size: int
    wait: float
    #: A random sample of the waiting jobs. Each job in it stands for ``sample_weight`` jobs.
    sample: Sequence[WaitingJob]
    sample_weight: float
    #: How many more jobs are queued, but held by a limit or a pause.
    held: int
    runs: Sequence[BusySlot]
    slots: SlotHistory
    #: For each resolution of the statistics, finest first, the intervals of each queue.
    histories: Sequence[Mapping[str, Sequence[UsageByTenant]]]
    #: The jobs that each stopping worker still runs, by the worker's name.
    stopping: Mapping[str, Sequence[BusySlot]] = field(default_factory=dict)
    #: The names of the workers that are running, but do not consume these queues.
    other_workers: Collection[str] = ()

    @property
    def more_slots_hint(self) -> str:
        """The remedy if the work itself is in order."""
        queues = "this queue" if len(self.queues) == 1 else "these queues"
        return f"add workers for {queues}, or raise their --concurrency"


@dataclass(frozen=True)
class Shift:
    """A factor that has clearly moved."""

    factor: Factor
    #: By how many times the change has raised the work for each slot. It is 2 if half of the slots are gone.
    ratio: float
    #: A sentence or two with both figures.
    message: str
    hint: str
    #: Who accounts for most of the change.
    tenants: Sequence[str] = ()
    tasks: Sequence[str] = ()
    workers: Sequence[str] = ()
    #: Whether jobs of all kinds are slower, and not only a few jobs.
    is_general: bool = False


class NoChange(Enum):
    """Why a factor is no :class:`Shift`."""

    AS_USUAL = auto()
    #: There are too few jobs to tell, or the factor has moved in the harmless direction.
    UNCLEAR = auto()

    @classmethod
    def from_rise(cls, rise: float) -> NoChange:
        """Return the result for a factor that has risen by a fraction, which may be negative."""
        return cls.AS_USUAL if abs(rise) < MIN_RISE else cls.UNCLEAR
