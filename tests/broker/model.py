"""What should be in Redis: an executable model of the queues, for :mod:`tests.broker.test_model`.

It knows everything about a job but which of several tenants is next, and when a limit calls one that waits for it. So
it says which jobs a fetch may return, not which one it must.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple


class Job(NamedTuple):
    name: str
    queue: str
    priority: int
    tenant: str
    #: The limits of its task.
    limits: tuple[str, ...]


class Subqueue(NamedTuple):
    """Where jobs wait, one behind the other."""

    queue: str
    priority: int
    tenant: str
    #: The limit that they wait for, if any.
    limit: str = ""


@dataclass
class Held:
    """What a slot holds. It was fetched as the *number*th of all."""

    job: Job
    number: int
    #: The limits of its task that count it, and the caps that do: the queue's, and its tenant's in it.
    acquired: list[str]
    caps: set[tuple[str, str]] = field(default_factory=set)
    is_acknowledged: bool = False


@dataclass
class Model:
    """All queues. Each has tenants, or a single active consumer, or is plain.

    *concurrency* is how many jobs of a limit may run.
    """

    with_tenants: frozenset[str]
    single: frozenset[str]
    concurrency: dict[str, int]
    subqueues: defaultdict[Subqueue, list[Job]] = field(default_factory=lambda: defaultdict(list))
    scheduled: list[Job] = field(default_factory=list)
    dead: list[Job] = field(default_factory=list)
    #: By worker and slot.
    held: dict[tuple[str, int], Held] = field(default_factory=dict)
    #: How many jobs of a queue, or of a tenant in it, may run; with "" for the whole queue. So for pauses.
    caps: dict[tuple[str, str], int] = field(default_factory=dict)
    paused: set[tuple[str, str]] = field(default_factory=set)
    #: Who fetched last from a queue with a single active consumer.
    leader: dict[str, str] = field(default_factory=dict)
    fetched: int = 0

    def home(self, job: Job) -> Subqueue:
        """Return where a job waits that has not been fetched."""
        return Subqueue(
            job.queue, job.priority, job.tenant if job.queue in self.with_tenants else ""
        )

    def publish(self, job: Job) -> None:
        self.subqueues[self.home(job)].append(job)

    def requeue_front(self, held: Held) -> None:
        """A job did not run, or its worker died: it is the next one of where it was."""
        subqueue = self.home(held.job)
        if held.acquired:
            subqueue = subqueue._replace(limit=held.acquired[0])
        self.subqueues[subqueue].insert(0, held.job)

    def end_worker(self, worker: str) -> None:
        """Return what its slots hold, what was fetched last first."""
        mine = [at for at in self.held if at[0] == worker]
        for at in sorted(mine, key=lambda at: self.held[at].number, reverse=True):
            held = self.held.pop(at)
            if not held.is_acknowledged:
                self.requeue_front(held)

    def promote_scheduled(self) -> None:
        """Publish again what waited for its time."""
        for job in self.scheduled:
            self.publish(job)
        self.scheduled.clear()

    def purge(self, queue: str, tenant: str | None = None) -> int:
        """Delete what waits in a queue, or there of a tenant; return how many jobs that were."""
        before = self.length(queue) + len(self.scheduled)
        for subqueue in list(self.subqueues):
            if subqueue.queue == queue and tenant in (None, subqueue.tenant):
                del self.subqueues[subqueue]
        if tenant is None:
            self.scheduled = [job for job in self.scheduled if job.queue != queue]
        return before - self.length(queue) - len(self.scheduled)

    def set_cap(self, queue: str, tenant: str, cap: int | None) -> None:
        """Cap how many run; what runs already counts, too. None = any number."""
        if cap is None:
            self.caps.pop((queue, tenant), None)
            return
        self.caps[queue, tenant] = cap
        for held in self.held.values():
            held.caps |= self.caps_of(held.job)

    def caps_of(self, job: Job) -> set[tuple[str, str]]:
        """Return which caps count a job."""
        return {(job.queue, ""), (job.queue, self.home(job).tenant)} & self.caps.keys()

    def length(self, queue: str) -> int:
        return sum(
            len(jobs) for subqueue, jobs in self.subqueues.items() if subqueue.queue == queue
        )

    def running(self, limit: str) -> int:
        return sum(limit in held.acquired for held in self.held.values())

    def has_capacity(self, limit: str) -> bool:
        return self.running(limit) < self.concurrency[limit]

    def may_run(self, queue: str, tenant: str) -> bool:
        """Whether pause and cap of a queue (tenant "") or of its tenant let a job run now."""
        at = queue, tenant
        running = sum(at in held.caps for held in self.held.values())
        return at not in self.paused and running < self.caps.get(at, 99)

    def order(self, strategy: str, queues: Sequence[str], turn: int) -> Iterator[str]:
        """Yield the queues as a strategy tries them. *turn* is how many subqueues the last one that had a job is at."""
        if strategy == "priority":
            yield from queues
        elif strategy == "round_robin":
            yield from (*queues[turn:], *queues[:turn])
        else:
            sign = -1 if strategy == "max_len" else 1
            yield from sorted(
                filter(self.length, queues), key=lambda queue: sign * self.length(queue)
            )

    def next_jobs(self, worker: str, order: Iterator[str]) -> set[Job | None]:
        """Return what a fetch may return. None is among them if it need not find anything."""
        possible: set[Job | None] = set()
        for queue in order:
            if queue in self.single and any(held.job.queue == queue for held in self.held.values()):
                continue
            if not self.may_run(queue, ""):
                continue
            # Another worker gets the lock once the last one has not come for a while.
            is_sure = self.leader.get(queue, worker) == worker
            for priority in range(10):
                subqueues = [
                    subqueue
                    for subqueue, jobs in self.subqueues.items()
                    if jobs
                    and subqueue[:2] == (queue, priority)
                    and self.may_run(queue, subqueue.tenant)
                ]
                possible |= {
                    self.subqueues[subqueue][0]
                    for subqueue in subqueues
                    if not subqueue.limit or self.has_capacity(subqueue.limit)
                }
                if is_sure and any(not subqueue.limit for subqueue in subqueues):
                    return possible
        return possible | {None}

    def fetch(self, worker: str, slot: int, job: Job) -> None:
        """Have a slot hold a job that it may."""
        [subqueue] = [subqueue for subqueue, jobs in self.subqueues.items() if job in jobs]
        self.subqueues[subqueue].remove(job)
        self.fetched += 1
        self.held[worker, slot] = Held(
            job, self.fetched, [subqueue.limit] if subqueue.limit else [], self.caps_of(job)
        )
        if job.queue in self.single:
            self.leader[job.queue] = worker
