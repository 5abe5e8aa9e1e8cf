"""Derive from the events what the checks reason about: runs, outages, deaths and lost leases.

Everything that excuses a job from a guarantee is defined here. Allowances in seconds never count stalls, so they grow
with the load of the machine.
"""

from __future__ import annotations

import math
import re
from collections import defaultdict
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from typing import NamedTuple

from celery_strategies.broker.models import DeliveryTag
from tests.system.checker.configuration import JOBS, LEDGER, Configuration, WorkerSpec
from tests.system.checker.events import Event, EventKind, Job
from tests.system.checker.spans import Span, advance, find_overlaps, measure

#: Seconds from a fetch to the task's first line, and from "postrun" to the ack.
HANDOVER = 0.5
#: Seconds after an outage until the slots are connected again.
RECONNECT = 0.5
#: A worker that can reach Redis for this many seconds sends a heartbeat.
HEARTBEAT = 1.1
#: Seconds from the loss of a lease until a worker logs it.
LOG_DELAY = 1.5
#: The resolution of the search for the time at which a lease expired, in seconds.
STEP = 0.1

NETWORK_FAULTS = (
    "cut",
    "silent",
    "slow",
    "drop_replies",
    "redis_restart",
    "redis_failover",
    "redis_reshard",
)
#: Those that close connections, after which Kombu resends a publish on stock Celery too. The others only delay it.
DISCONNECTING_FAULTS = tuple(kind for kind in NETWORK_FAULTS if kind not in ("silent", "slow"))
WORKER_FREEZES = ("freeze_main", "freeze_container")


class Loss(NamedTuple):
    """A death or a lost lease, which takes away the jobs that a child or a worker holds during ``span``."""

    #: ``child``, ``main``, ``container``, ``machine`` or ``lease``.
    part: str
    worker: str
    pid: int
    span: Span


@dataclass(eq=False)
class Run:
    """One execution of a job."""

    job: Job
    attempt: int
    worker: str
    pid: int
    start: float
    #: The last time at which the job was certainly running.
    end: float
    is_complete: bool = False
    #: The slot and the time of the fetch.
    tag: DeliveryTag | None = None
    #: The state with which a job with steps has started, and the events of its steps.
    state: int = 0
    steps: list[Event] = field(default_factory=list)
    #: ``yield`` or ``cancelled``, if a checkpoint has stopped the run.
    interruption: str | None = None
    #: When Celery had finished with a run that has ended, or its process died before that.
    postrun: float | None = None
    #: The losses that may have happened between this run's fetch and its ack.
    losses: list[Loss] = field(default_factory=list)

    @property
    def has_ended(self) -> bool:
        """Whether the task has recorded its last moment: it is complete, or a checkpoint has stopped it."""
        return self.is_complete or self.interruption is not None

    @property
    def has_yielded(self) -> bool:
        """Whether the run has stopped so that another goes on."""
        return self.interruption == "yield"

    @property
    def fetched_at(self) -> float:
        """When the slot has fetched the job."""
        return self.tag.fetched_at_us / 1e6 if self.tag else self.start

    @property
    def lost_lease(self) -> bool:
        """Whether limits and order may have stopped counting this run."""
        return any(loss.part == "lease" for loss in self.losses)


class History:
    """The events of one seed, indexed."""

    def __init__(self, config: Configuration, events: Iterable[Event]) -> None:
        self.config = config
        self.events = sorted(events, key=lambda event: event.time)
        self.span = Span(self.events[0].time, self.events[-1].time)
        self._index: dict[tuple[EventKind, str | None], list[Event]] = defaultdict(list)
        for event in self.events:
            for subject in {None, event.job, event.worker}:
                self._index[event.kind, subject].append(event)
        #: In the order of publishing.
        self.jobs = {each.job: Job(**each.fields or {}) for each in self.select("publish")}
        self.published = {each.job: get_span(each) for each in self.select("publish")}
        #: The jobs that a task or the producer's second thread has published, or tried to.
        self.offered = {each.job for each in self.select("offer")}
        #: Those whose call has not returned, so that they may not exist, or may have arrived at any later time.
        self.unconfirmed = self.offered - self.jobs.keys()
        for each in (each for each in self.select("offer") if each.job in self.unconfirmed):
            self.jobs[each.job] = Job(**each.fields or {})
            self.published[each.job] = Span(each.time, self.span.end)
        self.results = {each.job: each.text for each in self.select("result")}
        self.stalls = find_overlaps(map(get_span, self.select("stall")), 1)
        specs = {each.worker: WorkerSpec(**each.fields or {}) for each in self.select("launch")}
        self.workers = {name: spec for name, spec in specs.items() if spec.release != "stock"}
        #: The stalls of each worker's own processes, and of the proxies and servers.
        self.own_stalls = {
            name: find_overlaps(
                (get_span(each) for each in self.select("stall") if each.worker in ("", name)), 1
            )
            for name in self.workers
        }
        #: When a fault kept each worker's slots from working normally.
        self.outages = {name: self._find_outages(name) for name in self.workers}
        self.losses = [
            Loss(each.text, each.worker, each.pid, get_span(each)) for each in self.select("died")
        ]
        self.losses += [loss for name in self.workers for loss in self._find_lost_leases(name)]
        #: In the order of starting, without those of the stock worker.
        self.runs = self._build_runs()
        self.runs_by_job: dict[str, list[Run]] = defaultdict(list)
        for run in self.runs:
            self.runs_by_job[run.job.id].append(run)
            self._assign_losses(run)
        #: For each run that has yielded, the one that has resumed its job.
        self.resumptions = {
            run: later[0]
            for run in self.runs
            if run.has_yielded
            and (later := [each for each in self.runs_by_job[run.job.id] if each.start > run.end])
        }

    def select(self, kind: EventKind, subject: str | None = None) -> list[Event]:
        """Return the events of a kind, optionally only those of one job or worker."""
        return self._index[kind, subject]

    def find_faults(self, *kinds: str, worker: str | None = None) -> list[Span]:
        """Return when faults of some kinds were active, optionally only those that affect one worker."""
        return [
            get_span(event)
            for event in self.select("fault")
            if event.text.startswith(kinds) and (not worker or event.worker in ("", worker))
        ]

    def extend(self, spans: Iterable[Span], seconds: float) -> list[Span]:
        """Return the spans with later ends."""
        return [Span(start, advance(end, seconds, self.stalls)) for start, end in spans]

    def get_service(self, worker: str) -> Span:
        """Return the time from a worker's readiness until it was killed or asked to stop."""
        ends = [each for each in self.select("died", worker) if each.text != "child"]
        ends += self.select("stop", worker) + self.select("exit", worker)
        end = min((get_span(each).start for each in ends), default=self.span.end)
        return Span(min([end, *(each.time for each in self.select("ready", worker))]), end)

    def count_slots(self, time: float) -> int:
        """Return the number of slots at a time, which bounds the jobs that were fetched but had not started."""
        return sum(
            spec.slots
            for name, spec in self.workers.items()
            if self.select("launch", name)[0].time <= time
            and all(time <= each.time for each in self.select("exit", name))
        )

    def add_handover(self, worker: str, time: float) -> float:
        """Return the time by which a slot has completed a step that it began at *time*."""
        return advance(time, HANDOVER, self.own_stalls[worker] + self.outages[worker])

    def is_stock(self, job: Job) -> bool:
        """Return whether the stock worker has taken a job, or a member of its chord."""
        ids = (job.id, *job.members)
        return any(self.select("stock", each) or self._may_be_popped_unseen(each) for each in ids)

    def _may_be_popped_unseen(self, job_id: str) -> bool:
        """Return whether the reply to the stock worker's ``BRPOP`` may have died with Redis, unseen by its proxy."""
        if (
            not self.config.stock_worker
            or self.jobs[job_id].queue != JOBS
            or self.select("received", job_id)
        ):
            return False
        start, end = self.published[job_id]
        in_transit = Span(start, advance(end, HANDOVER, self.stalls))
        return any(in_transit.contains(each.start) for each in self.find_faults("redis_restart"))

    def ended_during(self, run: Run, *kinds: str) -> bool:
        """Return whether a fault may have hit what follows a task's last line, such as publishing its retry."""
        ending = Span(run.end, run.postrun or self.add_handover(run.worker, run.end))
        return run.is_complete and any(
            map(ending.overlaps, self.find_faults(*kinds, worker=run.worker))
        )

    def may_be_duplicate(self, run: Run) -> bool:
        """Return whether a run's message, if offered, a retry or the body of a chord, may have been published twice."""
        if run.job.id in self.offered and any(
            map(
                self.published[run.job.id].overlaps,
                self.extend(self.find_faults(*DISCONNECTING_FAULTS), RECONNECT),
            )
        ):
            return True
        publishers = [each for each in self.runs_by_job[run.job.id] if each.attempt < run.attempt]
        publishers += [each for member in run.job.members for each in self.runs_by_job[member]]
        return self.is_stock(run.job) or any(
            (each.is_complete and each.losses) or self.ended_during(each, *DISCONNECTING_FAULTS)
            for each in publishers
        )

    def get_exclusion_key(self, job: Job) -> tuple[str | None, ...] | None:
        """Return the single-active queue or the group in which a job must run alone, if any."""
        if self.config.single_active and job.queue == LEDGER:
            return (job.queue,)
        return (job.queue, job.tenant) if self.config.sharing == "groups" and job.tenant else None

    def has_result_of_lost_run(self, job: Job) -> bool:
        """Return whether a job may have been discarded after the loss of a run, and yet have that run's result.

        Celery never overwrites a success, so it is enough that the run was not acknowledged. Any other result must
        be stored after the discard, by a run that has outlived its lease.
        """
        has_succeeded = self.results[job.id] == "SUCCESS"
        return job.may_be_discarded and any(
            run.lost_lease or (has_succeeded and run.losses) for run in self.runs_by_job[job.id]
        )

    def find_lease_logs(self, worker: str) -> list[Event]:
        """Return the log lines, of any worker, that report the end of a worker's lease."""
        return [
            event
            for event in self.select("log")
            if re.search(f"Worker {worker}@checker has (died|lost its lease)", event.text)
            or (
                event.worker == worker
                and re.search("This worker lost its lease|Redis has lost its data", event.text)
            )
        ]

    def _find_outages(self, worker: str) -> list[Span]:
        return [
            *self.extend(
                self.find_faults(*NETWORK_FAULTS, "redis_flush", "redis_freeze", worker=worker),
                RECONNECT,
            ),
            *self.find_faults(*WORKER_FREEZES, "freeze_child", worker=worker),
        ]

    def _find_lost_leases(self, worker: str) -> Iterator[Loss]:
        """Yield the times at which a worker had no chance of a heartbeat for a whole lease, if a log confirms it."""
        lease = self.workers[worker].lease
        faults = self.find_faults(*NETWORK_FAULTS, *WORKER_FREEZES, worker=worker)
        silenced = self.own_stalls[worker] + faults
        evidence = self.find_lease_logs(worker)
        # A worker that is killed in an outage cannot log the loss any more.
        evidence += [
            each
            for each in self.select("exit", worker)
            if any(outage.contains(each.time) for outage in self.outages[worker])
        ]
        possible = []
        for event in evidence:
            delays = self.own_stalls[event.worker] + self.outages[event.worker]
            time = advance(event.time, -LOG_DELAY, delays)
            while time < event.time + STEP:
                if measure(time - lease, time, silenced) < HEARTBEAT:
                    # Until its next heartbeat the worker fetches nothing, but it may start jobs that it had fetched.
                    possible.append(Span(time - STEP, self.add_handover(worker, time)))
                time += STEP
        for span in find_overlaps(possible, 1):
            yield Loss("lease", worker, 0, span)

    def _build_runs(self) -> list[Run]:
        runs: dict[tuple[str, int, str], Run] = {}
        for event in (each for each in self.events if each.worker in self.workers):
            key = event.job, event.pid, event.text
            if event.kind == "start":
                runs[key] = Run(
                    self.jobs[event.job],
                    event.attempt,
                    event.worker,
                    event.pid,
                    event.time,
                    event.time,
                    tag=DeliveryTag.parse(tag)
                    if (tag := (event.fields or {}).get("tag"))
                    else None,
                    state=(event.fields or {}).get("state", 0),
                )
            elif event.kind == "step":
                runs[key].end = event.time
                runs[key].steps.append(event)
            elif event.kind in ("yield", "cancelled", "taken over"):
                runs[key].end, runs[key].interruption = event.time, event.kind
            elif event.kind == "postrun":
                runs[key].postrun = event.time
            elif event.kind in ("alive", "end"):
                runs[key].end, runs[key].is_complete = event.time, event.kind == "end"
        return list(runs.values())

    def _assign_losses(self, run: Run) -> None:
        losses = [
            loss
            for loss in self.losses
            if loss.worker == run.worker
            and (loss.part != "child" or loss.pid == run.pid)
            and (loss.part != "lease" or run.start <= loss.span.end)
        ]
        if not losses:
            return
        deaths = [loss.span.start for loss in losses if loss.part != "lease"]
        if deaths and not run.has_ended and run.job.behavior not in ("overrun", "terminate"):
            run.end = max(run.start, min(deaths))
        if deaths and run.has_ended and not run.postrun:
            run.postrun = max(run.end, min(deaths))
        acked_by = self.add_handover(run.worker, run.postrun or run.end)
        if not run.has_ended:  # The main process must first notice the end.
            acked_by = advance(acked_by, 1, self.stalls + self.outages[run.worker])
        if self.workers[run.worker].pool in (
            "prefork",
            "solo",
        ):  # A slot's next fetch acks its job.
            later = (
                each.start for each in self.runs if each.pid == run.pid and each.start > run.start
            )
            acked_by = min(acked_by, next(later, math.inf))
        run.losses = [loss for loss in losses if loss.span.start <= acked_by]


def get_span(event: Event) -> Span:
    """Return the time that an event took."""
    return Span(event.time - event.duration, event.time)


class Violation(NamedTuple):
    """A broken guarantee, with the jobs and workers whose events show it."""

    rule: str
    message: str
    subjects: tuple[str, ...] = ()
