"""Jobs with checkpoints: the promises of ``docs/guides/long-jobs.md``."""

from __future__ import annotations

import itertools
from collections.abc import Hashable, Iterator

from tests.system.checker.checks.scheduling import find_governed_runs, get_limit_key
from tests.system.checker.events import Event, Job
from tests.system.checker.history import History, Run, Violation, get_span


def _select_jobs(history: History) -> list[Job]:
    """Return the jobs with steps, except those of the stock worker, which saves nothing."""
    return [job for job in history.jobs.values() if job.steps and not history.is_stock(job)]


def _get_state(event: Event) -> int:
    return int((event.fields or {})["state"])


def _find_verdicts(history: History, run: Run) -> list[Event]:
    tag = run.tag and run.tag.encode()
    return [
        each for each in history.select("verdict", run.job.id) if (each.fields or {})["tag"] == tag
    ]


def _may_have_copies(history: History, job: Job) -> bool:
    """Return whether a job may have had two messages, each with a state of its own."""
    return any(map(history.may_be_duplicate, history.runs_by_job[job.id]))


def _get_lock(history: History, job: Job) -> Hashable:
    """Return the task limit with a concurrency of 1 that a job runs under, or None."""
    limit = history.config.limit
    is_lock = limit and limit.is_on_task and limit.to == 1
    return get_limit_key(history, job) if is_lock else None


def _find_restart(history: History, run: Run) -> float:
    """Return when a job has last started over up to a run, because it may have lost its lock. Otherwise 0."""
    if _get_lock(history, run.job) is None and run.job.task != "debounced":
        return 0
    restarts = [
        second.start
        for first, second in itertools.pairwise(history.runs_by_job[run.job.id])
        if not second.state
        and second.start <= run.start
        and (first.losses or not first.has_yielded or _has_lost_lock(history, first, second))
    ]
    return max(restarts, default=0)


def _has_lost_lock(history: History, first: Run, second: Run) -> bool:
    """Return whether another job has had the lock between two runs of a job."""
    lock = _get_lock(history, first.job)
    return lock is not None and any(
        first.end < other.start < second.fetched_at
        and other.job != first.job
        and _get_lock(history, other.job) == lock
        for other in find_governed_runs(history)
    )


def check_states_end_with_locks(history: History) -> Iterator[Violation]:
    """A job does not resume after another has had its lock."""
    for job in (job for job in _select_jobs(history) if not _may_have_copies(history, job)):
        for first, second in itertools.pairwise(history.runs_by_job[job.id]):
            if second.state and not first.lost_lease and _has_lost_lock(history, first, second):
                message = (
                    f"{job.id} resumed after step {second.state}, although it had lost its lock"
                )
                yield Violation("void state", message, (job.id,))


def check_no_skipped_step(history: History) -> Iterator[Violation]:
    """A run starts with a state that an earlier run has reached."""
    for job in _select_jobs(history):
        steps = history.select("step", job.id)
        for run in history.runs_by_job[job.id]:
            done = max((_get_state(each) for each in steps if each.time <= run.start), default=0)
            if run.state > done:
                message = f"{job.id} resumed after step {run.state}, but had only done {done}"
                yield Violation("skipped step", message, (job.id,))


def check_no_repeated_step(history: History) -> Iterator[Violation]:
    """A step is repeated only if a death or a lost lease has hit one of the two runs, or the job has lost its lock."""
    for job in (job for job in _select_jobs(history) if not _may_have_copies(history, job)):
        for first, second in itertools.combinations(history.runs_by_job[job.id], 2):
            is_repeated = first.steps and second.state < _get_state(first.steps[-1])
            has_restarted = first.start < _find_restart(history, second)
            if is_repeated and not (first.losses or second.lost_lease or has_restarted):
                message = f"{job.id} repeated step {second.state + 1} without a fault"
                yield Violation("repeated step", message, (job.id, first.worker))


def check_saved_states(history: History) -> Iterator[Violation]:
    """Whatever the fault, a job does not resume from before a state that Redis had confirmed."""
    # In this failover, the Sentinel discards the last writes to the old primary.
    lossy = history.find_faults("redis_failover:sentinel_planned")
    for job in (job for job in _select_jobs(history) if not _may_have_copies(history, job)):
        saves = [
            each
            for each in history.select("verdict", job.id)
            if each.text in ("continue", "yield") and not any(map(get_span(each).overlaps, lossy))
        ]
        for run in history.runs_by_job[job.id]:
            since = _find_restart(history, run)
            saved = max(
                (_get_state(each) for each in saves if since < each.time < run.fetched_at),
                default=0,
            )
            if run.state < saved:
                message = f"{job.id} resumed after step {run.state}, but had saved {saved}"
                yield Violation("lost checkpoint", message, (job.id,))


def check_saves(history: History) -> Iterator[Violation]:
    """Until its worker first has trouble with Redis, a job saves each step before it takes the next."""
    for run in history.runs:
        troubles = history.outages[run.worker] + history.find_faults("redis")
        # On a loaded machine, a call can time out without a fault.
        troubles += map(get_span, history.select("unanswered", run.worker))
        logs = history.select("log", run.worker)
        troubles += [get_span(each) for each in logs if "Cannot fetch jobs" in each.text]
        saved = set(map(_get_state, _find_verdicts(history, run)))
        for step, following in itertools.pairwise(run.steps):
            if _get_state(step) not in saved and all(
                each.start > following.time for each in troubles
            ):
                message = f"{run.job.id} did not save step {_get_state(step)}"
                yield Violation("unsaved step", message, (run.job.id, run.worker))


def check_one_ending(history: History) -> Iterator[Violation]:
    """Callers see one job: it succeeds once, and a run that is interrupted publishes no callbacks."""
    for job in _select_jobs(history):
        runs, successes = history.runs_by_job[job.id], history.select("success", job.id)
        complete = [run for run in runs if run.is_complete and run.attempt == job.retries]
        allowed = min(len(complete), 1 + sum(bool(run.losses) for run in runs))
        if len(successes) > (len(complete) if _may_have_copies(history, job) else allowed):
            message = f"{job.id} succeeded {len(successes)} times in {len(complete)} complete runs"
            yield Violation("one ending", message, (job.id,))


def check_cancels(history: History) -> Iterator[Violation]:
    """A job stops at the first checkpoint that Redis answers after it has the revoke, and ends as revoked."""
    for job in _select_jobs(history):
        runs, cancels = history.runs_by_job[job.id], history.select("cancel", job.id)
        for run in runs:
            told = [
                each.time
                for each in _find_verdicts(history, run)
                if each.time > run.start
                and (each.text == "cancel" or any(get_span(each).start > it.time for it in cancels))
            ]
            # A run that has failed saves its state once more, and may be told only then.
            if told and (
                (run.is_complete and run.end > told[0])
                or any(step.time > told[0] for step in run.steps)
            ):
                yield Violation("cancel", f"{job.id} went on after its cancel", (job.id,))
        result = history.results[job.id]
        is_cancelled = any(run.interruption == "cancelled" for run in runs)
        if is_cancelled and job.behavior != "cancel":
            yield Violation("cancel", f"{job.id} was cancelled without a revoke", (job.id,))
        elif is_cancelled and not (result.startswith("REVOKED") or any(run.losses for run in runs)):
            yield Violation("cancel", f"{job.id} was cancelled, but is {result}", (job.id,))


def check_groups_wait(history: History) -> Iterator[Violation]:
    """No job of a group, whatever its priority, starts between two slices of another."""
    governed = find_governed_runs(history) if history.config.sharing == "groups" else []
    for run, resumed in history.resumptions.items():
        job = run.job
        if not job.tenant or run.losses or run not in governed or resumed not in governed:
            continue
        for other in governed:
            if (
                (other.job.queue, other.job.tenant) == (job.queue, job.tenant)
                and run.end < other.start < resumed.start
                and not _may_have_copies(history, job)
            ):
                message = f"{other.job.id} ran between two slices of {job.id}"
                yield Violation("G4 slices", message, (job.id, other.job.id))


def check_permits(history: History) -> Iterator[Violation]:
    """A job counts toward the concurrency of its task between two slices too."""
    limit, governed = history.config.limit, find_governed_runs(history)
    if not (limit and limit.is_on_task and limit.to):
        return
    ends = {
        run: resumed.fetched_at
        for run, resumed in history.resumptions.items()
        if not run.losses and resumed in governed and not _may_have_copies(history, run.job)
    }
    for run in governed:
        key = get_limit_key(history, run.job)
        holders = [
            other
            for other in governed
            if other.start < run.start < ends.get(other, other.end)
            and get_limit_key(history, other.job) == key
        ]
        if (
            key is not None
            and len(holders) >= limit.to
            and any(each.end < run.start for each in holders)
        ):
            message = f"{run.job.id} took the permit of a job that had yielded"
            yield Violation("G5 slices", message, (run.job.id, *(each.job.id for each in holders)))


def check_one_copy(history: History) -> Iterator[Violation]:
    """A run takes no step after Redis has said that its job was requeued."""
    for run in history.runs:
        verdicts = _find_verdicts(history, run) if run.steps else []
        told = [each.time for each in verdicts if each.text == "requeued" and each.time > run.start]
        # A run that has failed saves its state once more, and may be told only then.
        if told and ((run.is_complete and run.end > told[0]) or run.steps[-1].time > told[0]):
            yield Violation("G2 copies", f"{run.job.id} went on beside its copy", (run.job.id,))
