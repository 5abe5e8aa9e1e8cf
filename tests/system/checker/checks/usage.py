"""The usage that Redis shows at the end, compared with the runs of the history."""

from __future__ import annotations

from collections.abc import Iterator

from celery_strategies.contrib.stats.updater import UPDATE_INTERVAL
from tests.system.checker.history import HANDOVER, History, Run, Violation, get_span
from tests.system.checker.spans import Span, advance

#: Seconds within which a worker that can reach Redis sends the update for a run, and notices that its child has died.
UPDATE_DELAY = UPDATE_INTERVAL + 1.5
REAP_DELAY = 2.5
#: The faults that stop a sidecar's updates for some time, or make Redis forget those that it has received.
DELAYING_FAULTS = ("freeze_sidecar", "kill_sidecar")
FORGETTING_FAULTS = ("kill_sidecar", "redis_restart", "redis_failover", "redis_flush")


def check_usage(history: History) -> Iterator[Violation]:
    """Each tenant's starts and slot-seconds are those of its runs, apart from the last moments before a fault."""
    if not history.select("usage"):
        return
    counted = [each.fields or {} for each in history.select("usage")]
    # Whatever ends a job from outside may do so after its start, but before its first line.
    unseen = sum(
        history.workers[each.worker].slots
        for each in history.losses
        if each.worker in history.workers
    )
    unseen += sum(job.behavior in ("terminate", "overrun") for job in history.jobs.values())
    # The queues are added up, because an operator may have moved a job.
    tenants = {run: history.config.get_scheduled_tenant(run.job) for run in history.runs}
    for tenant in {each["tenant"] for each in counted} | set(tenants.values()):
        runs = [run for run in history.runs if tenants[run] == tenant]
        safe = [run for run in runs if not _may_be_uncounted(history, run)]
        own = [each for each in counted if each["tenant"] == tenant]
        starts, seconds = (sum(each[name] for each in own) for name in ("starts", "slot_seconds"))
        if not len(safe) <= starts <= len(runs) + unseen:
            message = f"{tenant} has {starts} starts for {len(safe)} to {len(runs)} runs"
            yield Violation("usage starts", message)
        least = sum(run.end - run.start for run in safe if run.has_ended)
        most = sum(_get_longest_duration(history, run) for run in runs) + unseen * REAP_DELAY
        if not least - 0.01 <= seconds <= most:
            message = f"{tenant} has {seconds:.2f} slot-seconds for {least:.2f} to {most:.2f} s"
            yield Violation("usage seconds", message)


def check_expired_jobs(history: History) -> Iterator[Violation]:
    """Each job that the history keeps as expired is counted, and none is counted twice or without an expiry."""
    figures = [each.fields or {} for each in history.select("expired")]
    counted, kept = (sum(each[name] for each in figures) for name in ("counted", "kept"))
    most = sum(job.expires is not None for job in history.jobs.values())
    if not kept <= counted <= most:
        yield Violation("expired count", f"{counted} expired jobs are counted for {kept} to {most}")


def _may_be_uncounted(history: History, run: Run) -> bool:
    """Return whether a fault may have come between a part of a run and its update."""
    worker = run.worker
    delays = history.stalls + history.outages[worker]
    delays += history.extend(history.find_faults(*DELAYING_FAULTS, worker=worker), UPDATE_DELAY)
    uncounted = Span(run.start - HANDOVER, advance(run.end, UPDATE_DELAY, delays))
    faults = history.find_faults(*FORGETTING_FAULTS, worker=worker)
    faults += [get_span(each) for each in history.select("died", worker) if each.text != "child"]
    faults += [
        get_span(each)
        for each in history.select("exit", worker)
        if any(outage.contains(each.time) for outage in history.outages[worker])
    ]
    return any(map(uncounted.overlaps, faults))


def _get_longest_duration(history: History, run: Run) -> float:
    """Return for how long a run may have held its slot."""
    delays = history.stalls + history.outages[run.worker]
    margin = HANDOVER if run.has_ended and not run.losses else REAP_DELAY
    return advance(run.postrun or run.end, margin, delays) - advance(run.start, -HANDOVER, delays)
