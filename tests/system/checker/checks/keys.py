"""Unique and debounced jobs, back-offs and costs. That no key outlives its job is a part of the leftover check."""

from __future__ import annotations

import itertools
from collections.abc import Iterator

from tests.system.checker.checks.scheduling import RATE_TOLERANCE, group_runs
from tests.system.checker.configuration import (
    BACKOFF_DELAY,
    DEBOUNCE_WAIT,
    METERED_BURST,
    METERED_RATE,
)
from tests.system.checker.events import Job
from tests.system.checker.history import History, Run, Violation, get_span


def _group_by_key(history: History, *tasks: str) -> list[list[Run]]:
    """Return the runs of some tasks whose workers had a lease, for each task, key and tenant."""
    runs = (run for run in history.runs if run.job.task in tasks and not run.lost_lease)
    return list(group_runs(runs, lambda run: (run.job.task, run.job.key, run.job.tenant)).values())


def check_merged_calls(history: History) -> Iterator[Violation]:
    """A call is dropped only for a later start of its tenant. A debounced job waits, and has the last arguments."""
    for call in history.select("merged"):
        job, called_at = history.jobs[call.job], get_span(call).start
        starts, dropped = history.select("start", job.id), call.fields and Job(**call.fields)
        if dropped and (dropped.has_errback or dropped.tenant != job.tenant):
            yield Violation("merged call", f"{job.id} cannot stand for {dropped}", (job.id,))
        if job.task == "exclusive" or history.is_stock(job) or not starts:
            continue
        if starts[0].time < called_at + (DEBOUNCE_WAIT if job.task == "debounced" else 0) - 0.01:
            yield Violation("merged call", f"{job.id} started too early for a call", (job.id,))
        elif job.task == "debounced" and (starts[0].fields or {})["call"] < call.attempt:
            yield Violation("merged call", f"{job.id} ran with outdated arguments", (job.id,))


def check_exclusion(history: History) -> Iterator[Violation]:
    """Two debounced jobs of one key, or two that are unique until their end, do not run at once or in turns."""
    for runs in _group_by_key(history, "exclusive", "debounced"):
        for first, second in itertools.combinations(runs, 2):
            jobs = first.job, second.job
            # A second copy of a message holds no key, nor does one that a stock worker has seen.
            is_excused = any(history.may_be_duplicate(run) for run in (first, second)) or any(
                sum(not run.has_yielded for run in history.runs_by_job[job.id]) > job.retries + 1
                for job in jobs
            )
            # A call with an errback is published even if the key is taken.
            is_excused |= any(job.has_errback for job in jobs)
            resumed = history.resumptions.get(first)
            end = resumed.start if resumed and not resumed.lost_lease else first.end
            if first.job != second.job and second.start < end and not is_excused:
                yield Violation(
                    "unique overlap",
                    f"{jobs[0].id} and {jobs[1].id} ran at once",
                    tuple(job.id for job in jobs),
                )


def check_backoffs(history: History) -> Iterator[Violation]:
    """No job of a key starts between a back-off and its end."""
    for runs in _group_by_key(history, "metered"):
        for cause in runs:
            raised = [
                each
                for each in history.select("backoff", cause.job.id)
                if cause.start <= each.time
                and each.pid == cause.pid
                and each.time <= (cause.postrun or 0)
            ]
            if not raised or cause.losses or cause.postrun is None:
                continue
            closed_at = history.add_handover(cause.worker, cause.postrun)
            for run in runs:
                if (
                    history.add_handover(run.worker, closed_at)
                    < run.start
                    < raised[0].time + BACKOFF_DELAY
                ):
                    yield Violation(
                        "backoff",
                        f"{run.job.id} started during a back-off",
                        (cause.job.id, run.job.id),
                    )


def check_costs(history: History) -> Iterator[Violation]:
    """The jobs of a key cost no more than the rate allows, apart from those that the slots had already admitted."""
    for runs in _group_by_key(history, "metered"):
        for (first, start), (last, end) in itertools.combinations(enumerate(runs), 2):
            costs = sorted(run.job.cost for run in runs[first : last + 1])
            excess = sum(costs[: -history.count_slots(start.start) - 1])
            if excess > METERED_BURST + (end.start - start.start + RATE_TOLERANCE) * METERED_RATE:
                yield Violation(
                    "G5 cost", f"{sum(costs)} units were used", (start.job.id, end.job.id)
                )
                break
