"""Why a job does not run now, in the order in which a fetch decides."""

from __future__ import annotations

import json
import math
from collections.abc import Iterator, Sequence
from dataclasses import dataclass

from celery_strategies.admin import words
from celery_strategies.admin.dead import task_id, task_name
from celery_strategies.admin.find import Found
from celery_strategies.admin.system import Job, Place, Queue, System, ask
from celery_strategies.broker.store import Store

#: How many jobs or queues a reason names.
NAMED = 3


@dataclass(frozen=True)
class Reason:
    """One thing that keeps a job from running now, with the decision in which it does."""

    decision: str
    text: str


def explain(store: Store, system: System, found: Found) -> list[Reason]:
    """Return what keeps a waiting job from running; nothing for one that does not wait."""
    if found.where != "waiting":
        return []
    case = _Case(store, system, found)
    reasons = [Reason(name, text) for name, decide in DECISIONS.items() for text in decide(case)]
    return reasons or [Reason("slots", "it is next: the first free slot runs it")]


class _Case:
    """One waiting job, and all that a fetch would look at."""

    def __init__(self, store: Store, system: System, found: Found) -> None:
        self.store, self.system, self.found = store, system, found
        self.queue = system.queues[found.queue]
        self.place = found.place
        self.limits = system.limits_of(self.queue, found.place)

    def nobody_reads(self) -> Iterator[str]:
        if not self.queue.readers:
            name = self.queue.name
            yield f"no worker with -P strategies reads {name}: start one with -Q {name}"

    def paused(self) -> Iterator[str]:
        for limit in self.limits:
            if limit.paused_until:
                yield f"{limit.name} is {words.pause(limit.paused_until)}"

    def locked(self) -> Iterator[str]:
        queue = self.queue
        if queue.is_single and queue.jobs:
            yield f"{queue.name} runs one job at a time: {self._name(queue.jobs)}"
        elif queue.locked_by and any(one.name != queue.locked_by for one in queue.readers):
            yield f"only {queue.locked_by} may fetch from {queue.name}, until it is idle for 2 s"

    def stands_by(self) -> Iterator[str]:
        queue = self.queue
        for worker in queue.standing_by:
            others = ", ".join(f"{one.name} ({one.consumer_priority})" for one in queue.readers)
            yield f"{worker.name} ({worker.consumer_priority}) stands by while {others} reads"

    def other_queues(self) -> Iterator[str]:
        """Yield which queues the strategies of the readers prefer now."""
        for worker in self.queue.readers:
            queues = [self.system.queues[name] for name in worker.queues]
            # A strategy counts what waits for a limit, too, but goes on if nothing may run.
            lengths = {queue.name: queue.waiting + queue.over_limit for queue in queues}
            own, place = lengths[self.queue.name], queues.index(self.queue)
            first = [
                f"{queue.name} ({lengths[queue.name]:,} waiting)"
                for other, queue in enumerate(queues)
                if _goes_first(worker.strategy, lengths[queue.name] - own, other - place)
                and self._has_next(queue)
                and queue.locked_by in ("", worker.name)
            ]
            if first:
                yield f"{worker.name} ({worker.strategy}) takes from {_some(first)} first"

    def more_urgent(self) -> Iterator[str]:
        priority = self.found.priority
        places = [one.waiting for one in self._open_places(self.queue) if one.priority < priority]
        if count := sum(self.queue.new[:priority]) + sum(places):
            yield f"{self.queue.name} has {words.count(count, 'more urgent job')}"

    def other_tenants(self) -> Iterator[str]:
        own, places = self.place, self._open_places(self.queue)
        if own in places:
            before = [
                place.tenant or "(no tenant)"
                for place in places
                if place.priority == own.priority and place.tag < own.tag
            ]
            if before:
                yield f"{_some(before)} before {own.tenant or '(no tenant)'}"

    def over_limit(self) -> Iterator[str]:
        """Yield which limits it waits for, and who has the places."""
        for limit in self.limits:
            if limit.most is not None and len(limit.jobs) >= limit.most:
                yield f"{limit.name} allows {limit.most} at once: {self._name(limit.jobs)}"
            elif limit.free_at > self.system.now:
                wait = words.span((limit.free_at - self.system.now) / 1000)
                yield f"{limit.name} lets the next one start in {wait}"
        if self.place and self.place.tag == math.inf and self.system.room(self.queue, self.place):
            yield "others have waited longer for the same limit"

    def older(self) -> Iterator[str]:
        before = self.found.before
        if not self.place and not self.queue.has_tenants:
            # Jobs that have waited for a limit, and have room now, go before new ones.
            places = self._open_places(self.queue)
            before += sum(one.waiting for one in places if one.priority == self.found.priority)
        if before:
            of = f" of {self.place.tenant}" if self.place and self.place.tenant else ""
            yield f"it is behind {words.count(before)}{of}"

    def busy(self) -> Iterator[str]:
        readers = self.queue.readers
        if readers and all(len(worker.jobs) >= worker.slots for worker in readers):
            yield f"all slots of {_some([worker.name for worker in readers])} are busy"

    def _open_places(self, queue: Queue) -> list[Place]:
        """Return the places of a queue from which a fetch could take a job now."""
        return [
            place
            for place in queue.places
            # A limit with room calls one place of each queue after the other.
            if place.tag < math.inf and self.system.room(queue, place)
        ]

    def _has_next(self, queue: Queue) -> bool:
        """Whether a fetch would find a job in a queue now."""
        is_open = queue.limit.room(self.system.now) and not (queue.is_single and queue.jobs)
        return bool(is_open) and bool(any(queue.new) or self._open_places(queue))

    def _name(self, jobs: Sequence[Job]) -> str:
        """Return jobs in words, with the workers that run them."""
        records = ask(
            self.store, [("HGET", self.store.keys.unacked, job.tag) for job in jobs[:NAMED]]
        )
        names = []
        for job, record in zip(jobs, records, strict=False):
            message = json.loads(record)[0] if record else {}  # It may have ended meanwhile.
            ago = words.span((self.system.now - job.since) / 1000)
            worker = job.worker if job.is_alive else f"{job.worker}, which is dead,"
            names.append(f"{task_name(message)} {task_id(message)} on {worker} for {ago}")
        return _some(names, len(jobs))


#: What a fetch decides, in its order, and what says why a job does not pass.
DECISIONS = {
    "workers": _Case.nobody_reads,
    "pause": _Case.paused,
    "single active consumer": _Case.locked,
    "consumer priority": _Case.stands_by,
    "strategy": _Case.other_queues,
    "priority": _Case.more_urgent,
    "fair share": _Case.other_tenants,
    "limits": _Case.over_limit,
    "oldest": _Case.older,
    "slots": _Case.busy,
}


def _goes_first(strategy: str, longer: int, later: int) -> bool:
    """Whether a queue goes before another: it is so much longer, and so much later in the list."""
    if strategy == "priority":
        return later < 0
    if strategy == "round_robin":
        return False  # They take turns.
    longer = longer if strategy == "max_len" else -longer
    return longer > 0 or (longer == 0 and later < 0)


def _some(names: Sequence[str], count: int = 0) -> str:
    """Return a list in words, cut short."""
    more = max(count, len(names)) - NAMED
    return ", ".join(names[:NAMED]) + (f" and {more:,} more" if more > 0 else "")
