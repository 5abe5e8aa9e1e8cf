"""The fetches of one worker without Redis: the twin of ``fetch.lua`` and ``_least_busy.lua``, which explain them."""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping
from typing import Generic, NamedTuple

from celery_strategies.admin.simulation.fair_share import FairQueue, Job, Start
from celery_strategies.broker.constants import BORROW_GAP_MS
from celery_strategies.strategies import (
    CustomStrategy,
    Facts,
    compute_demand,
    number_ranks,
    order_queues,
    rotate,
)


class Fetched(NamedTuple):
    """What :meth:`SimulatedWorker.finish` needs to know about a job that has started."""

    queue: str
    start: Start
    is_borrowed: bool


class SimulatedWorker(Generic[Job]):
    """A worker and its queues, in rank order. They have no priorities and no limits. Times are in seconds."""

    def __init__(
        self,
        queues: Iterable[str],
        strategy: str | CustomStrategy,
        ranks: Mapping[str, int],
        *,
        by_time: bool,
    ) -> None:
        self._queues = {name: FairQueue[Job](by_time=by_time) for name in queues}
        self._strategy = strategy
        self._ranks = number_ranks(self._queues, ranks)
        #: In the order of the turns.
        self._lengths = dict.fromkeys(self._queues, 0)
        self._borrowed = dict.fromkeys(self._queues, 0)
        self._started_at = dict.fromkeys(self._queues, -math.inf)
        self._previous: str | None = None

    def __bool__(self) -> bool:
        return any(self._lengths.values())

    def add(self, job: Job, queue: str, tenant: str, weight: float = 1) -> None:
        """Publish a job. An empty string stands for no tenant."""
        self._queues[queue].add(job, tenant, weight)
        self._lengths[queue] += 1

    def fetch(self, now: float, ended: Fetched | None = None) -> tuple[Job, Fetched]:
        """Start the next job, in a slot whose last job has just *ended*, or else in an idle one. One must wait."""
        queues = list(self._queues)
        counts = dict[str, int]()

        def busy(name: str) -> int:
            if not counts:
                counts.update(self._count_busy(now, ended))
            return counts[name]

        rotation = rotate(queues, self._previous)
        turns = list(self._lengths)
        facts = Facts(
            queues, rotation, turns, self._lengths.__getitem__, self._ranks.__getitem__, busy
        )
        order = order_queues(self._strategy, facts)
        name = self._previous = next(filter(self._lengths.get, order))
        is_borrowed = counts.get(name, math.inf) < self._queues[name].running
        job, start = self._queues[name].start()
        self._lengths[name] = self._lengths.pop(name) - 1
        self._started_at[name] = now
        self._borrowed[name] += is_borrowed and not start.tenant
        return job, Fetched(name, start, is_borrowed)

    def finish(self, fetched: Fetched, run_time: float) -> None:
        """End a job."""
        self._queues[fetched.queue].finish(fetched.start, run_time)
        self._borrowed[fetched.queue] = 0

    def _count_busy(self, now: float, ended: Fetched | None) -> dict[str, int]:
        """Return the running jobs of each queue, or its demand where that applies and is lower."""
        counts: dict[str, int] = {}
        for name in reversed(self._lengths):
            queue = self._queues[name]
            count = self._queues[name].running
            had_slot = ended and ended.is_borrowed and ended.queue == name
            gap = now - self._started_at[name]
            rivals = (other for other in counts if self._ranks[other] == self._ranks[name])
            is_passed_over = any(counts[rival] < count for rival in rivals)
            if queue and (had_slot or (is_passed_over and 1000 * gap >= BORROW_GAP_MS)):
                tenant, running, mean = queue.peek()
                own = running if tenant else self._borrowed[name]
                count = min(count, compute_demand(own, mean, queue.recent_run_time, gap))
            counts[name] = count
        return counts
