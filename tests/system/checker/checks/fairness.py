"""Checks of G5: tenants take turns by their weights, and one that holds more than its share is passed over."""

from __future__ import annotations

import math
from collections.abc import Iterator

from celery_strategies.broker.constants import (
    CATCH_UP_TURNS,
    CREDIT_JOBS,
    MIN_RUNNING_FOR_EXEMPTION,
)
from tests.system.checker.checks.scheduling import (
    find_governed_runs,
    find_queued_spans,
    get_limit_key,
    group_runs,
)
from tests.system.checker.configuration import JOBS, LEDGER, WEIGHTS
from tests.system.checker.events import Job
from tests.system.checker.history import HANDOVER, History, Run, Violation, get_span
from tests.system.checker.spans import Span, advance, measure

#: By how many jobs one tenant may be ahead of another, besides those that the slots had already fetched.
MAX_LEAD = 3
#: How often a tenant may seem to exceed its share during one wait. A job that is fetched but does not start counts as
#: running for a moment, and leaves no event.
MAX_UNEXPLAINED_STARTS = 2


def check_fairness(history: History) -> Iterator[Violation]:
    """While a tenant has a job that could run and none running, no other gets many more turns than its weight."""
    config = history.config
    if config.sharing not in ("jobs", "time"):
        return
    first_fault = min(
        (get_span(each).start for each in history.select("fault") if each.text != "redis_flush"),
        default=math.inf,
    )
    for run, span in find_queued_spans(history):
        job, key = run.job, get_limit_key(history, run.job)
        if config.excluded and job.queue == LEDGER:
            continue
        # A tenant is charged for the time that its jobs spend in a fault, which the history does not show.
        if (config.sharing == "time" and span.end > first_fault) or key not in (None, "task", JOBS):
            continue
        peers = [
            each
            for each in history.runs
            if (each.job.queue, each.job.priority) == (job.queue, job.priority)
        ]
        own = [
            each
            for each in peers
            if each.job.tenant == job.tenant and span.start <= each.start <= run.start
        ]
        rivals = [
            each
            for each in peers
            if span.contains(each.start)
            and (key != "task" or each.job.task == "limited")
            and not _count_reserved(history, job, each)
        ]
        slots = history.count_slots(span.start)
        allowance: float = slots + MAX_LEAD
        if config.sharing == "time":
            allowance += _count_spent_credit(history, run, peers)
            allowance *= max(
                _get_cost(history, each) for each in history.runs if each.start <= run.start
            )
            allowance += slots * (span.end - span.start - measure(*span, history.stalls))
        for runs in group_runs(rivals, lambda each: (each.job.tenant,)).values():
            credit = _get_credit(history, runs, slots)
            if (
                _sum_weighted_costs(history, runs[credit:])
                > _sum_weighted_costs(history, own) + allowance
            ):
                message = f"{runs[0].job.tenant} started {len(runs)} jobs, and {job.tenant} only {len(own)}"
                yield Violation("G5 fairness", message, (job.id, runs[0].job.id, runs[-1].job.id))


def _count_spent_credit(history: History, run: Run, peers: list[Run]) -> int:
    """Return how much of its credit a run's tenant may have spent. *peers* are the runs of its queue and priority.

    A job spends credit only if another tenant may have been waiting at its end.
    """
    tenant = run.job.tenant
    own = [each for each in peers if each.job.tenant == tenant and each.start <= run.start]
    first_end = advance(min(each.end for each in peers), HANDOVER, history.stalls)
    # Until a job has ended, a queue has no mean run time by which to measure credit.
    has_arrived_early = any(history.published[each.job.id].start < first_end for each in own)
    if has_arrived_early or any(each.text == "redis_flush" for each in history.select("fault")):
        return CREDIT_JOBS
    waits = [
        Span(
            history.published[job.id].start,
            max((each.end for each in history.runs_by_job[job.id]), default=math.inf),
        )
        for job in history.jobs.values()
        if job.tenant != tenant
    ]
    ends = [
        Span(each.end, advance(each.end, HANDOVER, history.stalls))
        for each in own
        if each is not run
    ]
    count = sum(
        any(wait.start <= end.end and end.start <= wait.end for wait in waits) for end in ends
    )
    return min(CREDIT_JOBS, count)


def _get_credit(history: History, runs: list[Run], slots: int) -> int:
    """Return how many turns a tenant may have missed before the first of some runs, and may make up."""
    job = runs[0].job
    missed = [
        each
        for each in history.runs
        if each.start < runs[0].start
        and each.job.queue == job.queue
        and each.job.tenant != job.tenant
        and _count_reserved(history, job, each)
    ]
    return min(CATCH_UP_TURNS * (slots - 1), len(missed) * WEIGHTS.get(job.tenant or "", 1))


def _count_reserved(history: History, job: Job, fetch: Run) -> int:
    """Return how many started jobs of a job's tenant and queue Redis may have counted when it fetched a run."""
    return sum(run.job.tenant == job.tenant for run in _find_reserved(history, job.queue, fetch))


def _find_reserved(history: History, queue: str, fetch: Run) -> list[Run]:
    """Return the runs of a queue that Redis may have counted when it fetched another."""
    time = fetch.fetched_at
    # A slot's fetch ends its previous job.
    latest = {
        each.tag[:2] if each.tag else each: each for each in history.runs if each.fetched_at <= time
    }
    return [
        run
        for run in latest.values()
        if run is not fetch
        and run.job.queue == queue
        and time < advance(run.postrun or run.end, HANDOVER if run.has_ended else 2, history.stalls)
    ]


def _may_displace(history: History, run: Run, job: Job) -> bool:
    """Return whether a job may have been waiting when a run was fetched, and have arrived after that run's job."""
    if job.tenant == run.job.tenant or job.priority != run.job.priority:
        return False
    if job.queue != run.job.queue and job.operation != "move":
        return False
    published, runs = history.published[job.id], history.runs_by_job[job.id]
    if published.start > run.fetched_at:
        return False
    if len(runs) != 1 or runs[0].losses or job.operation or job.retries:
        return True  # It may have arrived again at any time.
    if runs[0].fetched_at < run.fetched_at:
        return False
    if job.members or job.task != "plain" or history.config.stock_worker:
        return True  # It may have joined the queue long after the call.
    return published.end >= history.published[run.job.id].start


def _may_be_exempt(history: History, run: Run) -> bool:
    """Return whether a run has started beside enough others of its queue, and in place of a later job."""
    if len(_find_reserved(history, run.job.queue, run)) < MIN_RUNNING_FOR_EXEMPTION:
        return False
    return any(_may_displace(history, run, job) for job in history.jobs.values())


def _remove_exempt(history: History, runs: list[Run]) -> Iterator[Run]:
    """Leave out the runs that may have been exempt, one at a time."""
    exempt_until = -math.inf
    for run in sorted(runs, key=lambda run: run.end):
        if run.start >= exempt_until and _may_be_exempt(history, run):
            exempt_until = run.end
        else:
            yield run


def check_loads(history: History) -> Iterator[Violation]:
    """While a tenant has a job that could run, no tenant that holds more than its share starts another."""
    if history.config.sharing not in ("jobs", "time"):
        return
    governed, limit = find_governed_runs(history), history.config.limit
    for run, span in find_queued_spans(history):
        job = run.job
        if history.config.excluded and job.queue == LEDGER:
            continue
        if limit and limit.scope != "queue" and get_limit_key(history, job) is not None:
            continue
        peers = [each for each in governed if each.job.queue == job.queue and not each.losses]
        starts = []
        # A job that lags on a limit's wait list may exceed its tenant's share.
        for rival in (each for each in peers if each.job.task in ("plain", "new")):
            tenant, time = rival.job.tenant, rival.fetched_at
            if (
                tenant == job.tenant
                or rival.job.priority != job.priority
                or not span.contains(time)
            ):
                continue
            running = sum(
                each.job.tenant == tenant and each.fetched_at < time < each.end for each in peers
            )
            # Of the tenants without a running job, only the first are compared. Their weight may be 1.
            own = _count_reserved(history, job, rival)
            level = max(1, (own + 1) / WEIGHTS.get(job.tenant or "", 1))
            if running / WEIGHTS.get(tenant or "", 1) >= level:
                starts.append(rival)
        if history.config.sharing == "time":
            starts = list(_remove_exempt(history, starts))
        if len(starts) > MAX_UNEXPLAINED_STARTS:
            message = f"tenants above their share started {len(starts)} jobs while {job.id} waited"
            yield Violation(
                "G5 share of slots", message, (job.id, *(rival.job.id for rival in starts))
            )


def _get_cost(history: History, run: Run) -> float:
    return run.end - run.start + 0.02 if history.config.sharing == "time" else 1


def _sum_weighted_costs(history: History, runs: list[Run]) -> float:
    return sum(_get_cost(history, run) / WEIGHTS.get(run.job.tenant or "", 1) for run in runs)
