"""When each job starts: order (G4), limits (G5), progress and recovery.

G6 has no check of its own: these must also hold after a flush, a failover, a deploy and the visit of an old worker.
"""

from __future__ import annotations

import itertools
import math
from collections import defaultdict
from collections.abc import Callable, Hashable, Iterable, Iterator
from typing import NamedTuple

from tests.system.checker.configuration import JOBS, LEDGER, RETRY_DELAYS
from tests.system.checker.events import KEYED_TASKS, Job
from tests.system.checker.history import (
    HANDOVER,
    HEARTBEAT,
    History,
    Loss,
    Run,
    Violation,
    get_span,
)
from tests.system.checker.spans import Span, advance, find_overlaps, measure, subtract

#: Seconds for which a job may wait beside an idle slot, in total.
MAX_IDLE_WAIT = 1.5
#: Seconds between two jobs of a slot that do not count as idle.
TURNAROUND = 0.1
#: Seconds by which a rate may start a job early.
RATE_TOLERANCE = 0.1
#: The operations that give a job a new position.
REORDERING = ("move", "run now", "retry")


class Wait(NamedTuple):
    """The time for which a job was due before one of its runs."""

    run: Run
    span: Span


def group_runs(
    runs: Iterable[Run], get_key: Callable[[Run], Hashable]
) -> dict[Hashable, list[Run]]:
    """Group runs by a key, leaving out those whose key is None."""
    groups = defaultdict(list)
    for run in runs:
        if (key := get_key(run)) is not None:
            groups[key].append(run)
    return groups


def get_limit_key(history: History, job: Job) -> Hashable:
    """Return which instance of the configuration's limit counts a job, or None."""
    limit = history.config.limit
    if not limit or (limit.is_on_task and job.task != "limited"):
        return None
    return {
        "task": "task",
        "key": (job.tenant,),
        "worker": job.acks,  # Each ack mode is a task of its own.
        "tenant": history.config.get_scheduled_tenant(job),
        "queue": JOBS if job.queue == JOBS else None,
    }[limit.scope]


def find_governed_runs(history: History) -> list[Run]:
    """Return the runs to which order and limits apply: their worker had a lease, and a living worker had options."""
    declared = [
        span
        for name, spec in history.workers.items()
        if spec.release != "old"
        for span in subtract(
            history.get_service(name), (each.span for each in history.losses if each.worker == name)
        )
    ]
    gaps = [gap for visit in history.find_faults("old_worker") for gap in subtract(visit, declared)]
    return [
        run
        for run in history.runs
        if not run.lost_lease
        and not any(map(Span(history.published[run.job.id].start, run.end).overlaps, gaps))
    ]


def check_order(history: History) -> Iterator[Violation]:
    """The jobs of a group or a single-active queue run one at a time, and each sequence in the order of publishing."""
    position = {job_id: index for index, job_id in enumerate(history.jobs)}
    passed = _find_passed_jobs(history)
    get_tenant = history.config.get_scheduled_tenant
    for runs in group_runs(
        find_governed_runs(history), lambda run: history.get_exclusion_key(run.job)
    ).values():
        for first, second in itertools.combinations(runs, 2):
            ids = first.job.id, second.job.id
            if second.start < first.end:
                yield Violation("G4 overlap", "{} and {} ran at once".format(*ids), ids)
            elif (
                position[second.job.id] < position[first.job.id]
                and (get_tenant(first.job), first.job.priority)
                == (get_tenant(second.job), second.job.priority)
                # A job with an ETA, and the body of a chord, join their sequence at an unknown time.
                and not (
                    (second.job.countdown or second.job.members)
                    and history.runs_by_job[second.job.id][0].start > first.start
                )
                and not (first.job.operation in REORDERING or second.job.operation in REORDERING)
                and not history.unconfirmed.intersection(ids)
                and first.start < passed.get(second.job.id, math.inf)
                and not (history.may_be_duplicate(first) or history.may_be_duplicate(second))
            ):
                yield Violation("G4 order", "{} overtook {}".format(*ids), ids)


def _find_passed_jobs(history: History) -> dict[str, float]:
    """Return the jobs that have returned to their sequence after it went on without them, and from when it could.

    A lost lease does not requeue a job whose early ack has reached Redis, because that job may be running. Its worker
    may then report that it has yielded, or that it never started because the reply to the ack was lost.
    """
    yielded = {(run.start, run.job.id) for run in history.resumptions if run.lost_lease}
    unstarted = {
        (receipt.time, receipt.job)
        for loss in history.losses
        if loss.part == "lease"
        for receipt in history.select("received", loss.worker)
        if receipt.time <= loss.span.end
        and not any(
            receipt.time <= run.start <= loss.span.start for run in history.runs_by_job[receipt.job]
        )
    }
    latest_first = sorted(yielded | unstarted, reverse=True)
    return {job_id: time for time, job_id in latest_first if history.jobs[job_id].acks == "early"}


def check_standby(history: History) -> Iterator[Violation]:
    """A standby runs no job of a single-active queue while a preferred worker sends heartbeats."""
    for run in history.runs if history.config.single_active else ():
        if run.job.queue != LEDGER or not history.workers[run.worker].standby:
            continue
        fetched_at = advance(run.start, -HANDOVER, history.stalls + history.outages[run.worker])
        recently = Span(advance(fetched_at, -HEARTBEAT, history.stalls), run.start)
        is_stalled = measure(*recently, history.stalls) < recently.end - recently.start - 0.8
        for name, spec in history.workers.items():
            silences = history.outages[name] + history.extend(
                history.find_faults("kill_sidecar", "freeze_sidecar", worker=name), 2
            )
            is_present = all(map(history.get_service(name).contains, recently)) and not any(
                map(recently.overlaps, silences)
            )
            if is_present and not (spec.standby or is_stalled):
                yield Violation(
                    "G4 standby",
                    f"{run.worker} ran {run.job.id} beside {name}",
                    (run.job.id, name, run.worker),
                )


def _count_most_slots(history: History, time: float) -> int:
    """Return how many slots Redis may have counted for a job that starts at a time, with those of dead workers."""
    delays = history.stalls + find_disruptions(history)
    return sum(
        spec.slots
        for name, spec in history.workers.items()
        if spec.release != "stock"
        and history.select("launch", name)[0].time <= time
        and all(
            time <= advance(each.time, HEARTBEAT, delays) for each in history.select("exit", name)
        )
    )


def _count_fewest_slots(history: History, span: Span) -> int:
    """Return how many slots have certainly served the queues throughout a span."""
    services = [
        (history.get_service(name), spec.slots)
        for name, spec in history.workers.items()
        if spec.release != "stock" and not spec.standby
    ]
    times = [span.start, *(each.end + 1e-6 for each, _ in services if span.contains(each.end))]
    return min(sum(slots for each, slots in services if each.contains(time)) for time in times)


def check_limits(history: History) -> Iterator[Violation]:
    """No concurrency and no rate is exceeded. After a deploy, the new concurrency applies."""
    if not (limit := history.config.limit):
        return
    deploys = history.find_faults("deploy")
    deployed_at = (
        advance(deploys[0].end, HEARTBEAT, history.stalls + find_disruptions(history))
        if deploys
        else math.inf
    )
    # A job that resumes counts toward a concurrency again, but has already been charged to a rate.
    exempt = set(history.resumptions.values()) if limit.rate else set()
    counted = [run for run in find_governed_runs(history) if run not in exempt]
    for runs in group_runs(counted, lambda run: get_limit_key(history, run.job)).values():
        for index, run in enumerate(runs):
            if not limit.rate:
                ids = (*(each.job.id for each in runs[:index] if each.end > run.start), run.job.id)
                if len(ids) > limit.get_concurrency(
                    _count_most_slots(history, run.start) if limit.percent else 0,
                    deployed=run.start > deployed_at,
                ):
                    yield Violation("G5 concurrency", f"{len(ids)} jobs ran at once", ids)
                continue
            # Each slot may hold a job that acquired the rate earlier, so this bound holds under any stall.
            slots = history.count_slots(run.start)
            for count, last in enumerate(runs[index:], 1):
                seconds = last.start - run.start
                allowed = limit.burst + (seconds + RATE_TOLERANCE) * limit.rate
                if limit.scope == "worker":  # A dead worker counts until it is recovered.
                    allowed *= sum(each.time < last.start for each in history.select("launch"))
                if count > slots + allowed:
                    yield Violation(
                        "G5 rate",
                        f"{count} jobs started in {seconds:.2f} s",
                        (run.job.id, last.job.id),
                    )
                    break


def check_pauses(history: History) -> Iterator[Violation]:
    """A job that is published during a pause does not start before the pause ends."""
    for pause, run in itertools.product(history.select("pause"), history.runs):
        is_paused = run.job.queue == JOBS and pause.text in ("", run.job.tenant)
        is_paused |= pause.text == f"{history.config.get_scheduled_tenant(run.job)} everywhere"
        is_paused |= pause.text == "task" and run.job.task == "pausable"
        if is_paused and all(
            map(get_span(pause).contains, (history.published[run.job.id].start, run.start))
        ):
            yield Violation("pause", f"{run.job.id} started during a pause", (run.job.id,))


def get_recovery_bar(history: History, loss: Loss, *, is_ordered: bool = False) -> float:
    """Return the seconds within which a killed job must run again."""
    if loss.part in ("child", "main"):
        return 1
    lease = history.workers[loss.worker].lease
    if history.config.has_default_lease and (loss.part == "machine" or not is_ordered):
        # The end of the lease and that of the grace period each wait for a heartbeat.
        return lease + history.config.lost_job_grace + 3
    return lease + 2


def find_disruptions(history: History) -> list[Span]:
    """Return when a job may be held by a worker that cannot run it, or be kept back on purpose."""
    outages = [span for spans in history.outages.values() for span in spans]
    sidecar_restarts = history.extend(history.find_faults("kill_sidecar"), 2)
    # A worker that was cut off, or that is new, gives the others a grace period before it recovers their jobs.
    delays = (
        history.stalls + sidecar_restarts + [Span(start, 2 * end - start) for start, end in outages]
    )
    delays += history.extend(subtract(history.span, map(history.get_service, history.workers)), 2)
    disruptions = outages + [get_span(each) for each in history.select("pause")]
    for loss in (loss for loss in history.losses if loss.part != "lease"):
        seconds = get_recovery_bar(history, loss)
        aftermath = Span(loss.span.start, advance(loss.span.end, 1, history.stalls))
        if loss.part == "main" and any(
            map(aftermath.overlaps, history.outages[loss.worker] + sidecar_restarts)
        ):
            seconds = get_recovery_bar(history, loss._replace(part="container"))
        disruptions.append(Span(loss.span.start, advance(loss.span.end, seconds, delays)))
    return disruptions


def find_waits(history: History) -> Iterator[Wait]:
    """Yield the waits that have a known beginning."""
    for job in history.jobs.values():
        if (
            job.members
            or job.operation
            or job.task in ("new", *KEYED_TASKS)
            or history.is_stock(job)
        ):
            continue
        due_at = history.published[job.id].end + job.countdown
        for run in history.runs_by_job[job.id]:
            if run.start > due_at + HANDOVER:
                yield Wait(run, Span(due_at, run.start))
            due_at = (run.postrun or run.end) + _get_retry_delay(run)


def _get_retry_delay(run: Run) -> float:
    """Return the countdown of the retry that a run publishes, or 0 if it publishes none."""
    return RETRY_DELAYS[run.attempt] if run.attempt < run.job.retries else 0.0


def find_queued_spans(history: History) -> Iterator[Wait]:
    """Yield the parts of waits in which an unordered job was certainly in its queue, and not in a slot."""
    disruptions = find_disruptions(history)
    for run, wait in find_waits(history):
        first_run = history.runs_by_job[run.job.id][0]
        if history.get_exclusion_key(run.job) or run.attempt or run.job.behavior == "poison":
            continue
        for start, end in subtract(wait, disruptions):
            is_fresh = start == wait.start and run is first_run and not run.job.countdown
            span = Span(
                start if is_fresh else advance(start, HANDOVER, history.stalls),
                advance(end, -HANDOVER, history.stalls),
            )
            if span.start < span.end:
                yield Wait(run, span)


def check_precedence(history: History) -> Iterator[Violation]:
    """A queued, due or requeued job goes before lower priorities, and before the later jobs of its tenant."""
    limit = history.config.limit
    get_tenant = history.config.get_scheduled_tenant
    # A queue's limit holds back all of its jobs, while those of other queues go on.
    across_queues = history.config.priority_across_queues and not (limit and limit.scope == "queue")
    for run, span in find_queued_spans(history):
        job = run.job
        if limit and limit.scope != "queue" and get_limit_key(history, job) is not None:
            continue
        overtakers = [
            other.job.id
            for other in history.runs
            if span.contains(other.start)
            and (across_queues or other.job.queue == job.queue)
            and (
                other.job.priority > job.priority
                or (
                    (other.job.queue, get_tenant(other.job), other.job.priority, other.job.task)
                    == (job.queue, get_tenant(job), job.priority, "plain")
                    and history.published[other.job.id].start > history.published[job.id].end
                    and not (other.job.countdown or other.attempt or other.job.operation)
                )
            )
        ]
        if len(overtakers) > history.count_slots(span.start):
            yield Violation(
                "G4 precedence",
                f"{len(overtakers)} jobs overtook {job.id}",
                (job.id, overtakers[-1]),
            )


def check_ranks(history: History) -> Iterator[Violation]:
    """Under ``priority`` and ``least_busy``, a queued job of the ranked queue goes before the other queue's jobs."""
    config = history.config
    if not config.ranked or config.strategy not in ("priority", "least_busy"):
        return
    # A deploy changes the strategy.
    deployed_at = min((each.start for each in history.find_faults("deploy")), default=math.inf)
    for run, span in find_queued_spans(history):
        job = run.job
        if job.queue != JOBS or span.end > deployed_at or get_limit_key(history, job) is not None:
            continue
        overtakers = [
            other.job.id
            for other in history.runs
            if span.contains(other.start)
            and other.job.queue == LEDGER
            and not (config.priority_across_queues and other.job.priority < job.priority)
        ]
        if len(overtakers) > history.count_slots(span.start):
            message = f"{len(overtakers)} jobs of a later rank overtook {job.id}"
            yield Violation("rank", message, (job.id, overtakers[-1]))


def check_progress(history: History) -> Iterator[Violation]:
    """A job that may run does not wait beside an idle slot."""
    occupied = {
        run: Span(
            run.start,
            advance(run.postrun or run.end, TURNAROUND if run.has_ended else 1, history.stalls),
        )
        for run in history.runs
    }
    preferred = [
        history.get_service(name) for name, spec in history.workers.items() if not spec.standby
    ]
    idle, saturated = [], []
    for name, spec in history.workers.items():
        busy = find_overlaps(
            (span for run, span in occupied.items() if run.worker == name), spec.slots
        )
        idle += subtract(history.get_service(name), busy + (preferred if spec.standby else []))
        saturated += busy
    excused = history.stalls + find_disruptions(history) + subtract(history.span, idle)
    for run, span in find_waits(history):
        if measure(*span, excused) <= MAX_IDLE_WAIT:
            continue
        blocked = _find_blocked_spans(history, run, occupied)
        if history.get_exclusion_key(run.job) == (LEDGER,):
            blocked += saturated  # A busy worker keeps the lock for a while.
        if (seconds := measure(*span, excused + blocked)) > MAX_IDLE_WAIT:
            yield Violation(
                "progress",
                f"{run.job.id} waited {seconds:.1f} s beside an idle slot",
                (run.job.id, *history.workers),
            )


def _find_blocked_spans(history: History, waiting: Run, occupied: dict[Run, Span]) -> list[Span]:
    """Return when a job's sequence, or a limit of any job in that sequence, may have kept it from starting."""
    blocked, sequence = [], [waiting]
    if exclusion := history.get_exclusion_key(waiting.job):
        sequence = [run for run in history.runs if history.get_exclusion_key(run.job) == exclusion]
        for run in sequence:
            start = history.published[run.job.id].start if run.job.task == "new" else run.start
            blocked.append(Span(start, occupied[run].end + _get_retry_delay(run)))
    if limit := history.config.limit:
        limited = group_runs(history.runs, lambda run: get_limit_key(history, run.job))
        deployed = any(span.start < waiting.start for span in history.find_faults("deploy"))
        slots = _count_fewest_slots(
            history, Span(history.published[waiting.job.id].start, waiting.start)
        )
        for key in {get_limit_key(history, run.job) for run in sequence}:
            runs = limited.get(key, [])
            if limit.rate:
                blocked += [
                    Span(run.start, run.start + 1 / limit.rate + TURNAROUND) for run in runs
                ]
            else:
                blocked += find_overlaps(
                    (occupied[run] for run in runs), limit.get_concurrency(slots, deployed=deployed)
                )
    return blocked


def find_recoveries(history: History) -> Iterator[tuple[Loss, Run]]:
    """Yield each kill that interrupted a job, with the job's next run."""
    for runs in history.runs_by_job.values():
        for killed, rerun in itertools.pairwise(runs):
            if len(killed.losses) == 1 and not (killed.has_ended or killed.lost_lease):
                yield killed.losses[0], rerun


def check_recovery(history: History) -> Iterator[Violation]:
    """With idle slots and no other fault, a killed job runs again within its bar."""
    for loss, rerun in find_recoveries(history) if history.config.measure_recovery else ():
        seconds = measure(loss.span.end, rerun.start, history.stalls)
        is_ordered = history.get_exclusion_key(rerun.job) is not None
        if seconds > get_recovery_bar(history, loss, is_ordered=is_ordered):
            yield Violation(
                "G2 recovery", f"{rerun.job.id} ran again after {seconds:.1f} s", (rerun.job.id,)
            )
