"""An executable model of ``docs/guarantees.md``: which jobs may run, and which of them a fetch may return.

The model has no wait lists, timers or indexes, and computes every answer from the jobs themselves. A job that the
scripts fail to unblock therefore shows up as a difference. Of the tenants that may run, the model knows which are
passed over, but not whose turn it is.
"""

from __future__ import annotations

import itertools
import math
from collections import defaultdict
from collections.abc import Callable
from dataclasses import dataclass, field
from enum import Enum, auto
from typing import Literal, NamedTuple

from celery_strategies.broker.constants import MAX_OUTLIERS, OUTLIER_FACTOR, RUN_TIME_SMOOTHING
from celery_strategies.broker.models import CancelReason, LimitId, QueueOptions, TaskLimit
from celery_strategies.contrib.deduplication.models import UniqueClaim
from celery_strategies.settings import LimitRule
from celery_strategies.strategies import Selector, Strategy

RATE_TOLERANCE_MS = 100
LOCK_TTL_MS = 2000
MAX_DUE_IN_MS = 300_000

Section = Literal["requeued", "due", "backlog"]


class State(Enum):
    """Where a job's message is. ``QUEUED`` includes throttled and paused jobs."""

    QUEUED = auto()
    SCHEDULED = auto()
    RESERVED = auto()
    ACKED_EARLY = auto()
    FAILED = auto()
    #: Until Celery has been told.
    CANCELLED = auto()
    #: The caller that was to return the job to Kombu's list has died.
    OUTBOX = auto()


class Position(NamedTuple):
    """A job's position among the jobs of its tenant and priority."""

    section: Section
    number: int

    def precedes(self, other: Position) -> bool:
        """Return whether this position must be served first. Requeued and due jobs have no mutual order."""
        if self.section == other.section:
            return self.number < other.number
        return other.section == "backlog"


@dataclass(eq=False)
class Job:
    """A message, and what has happened to it. Times are Unix milliseconds."""

    name: str
    queue: str
    priority: int = 0
    tenant_header: str | None = None
    weight: float | None = None
    limits: tuple[TaskLimit, ...] = ()
    acks_late: bool = True
    eta: int = 0
    is_retry: bool = False
    #: The task id, by default the name. Several jobs may have the same.
    id: str = ""
    #: For a retry, the id of the ordered sequence of the job that has published it.
    retried_in: str | None = None
    #: Whether the job has expired or is revoked.
    is_discarded: bool = False
    #: Set if the job must not start again.
    cancel_reason: CancelReason | None = None
    #: The claim of a unique or debounced job.
    claim: UniqueClaim | None = None
    #: The header with the tenant's limit, and the time of publication.
    concurrency: int | str | None = None
    sent_at: int = 0
    #: Whether the job has not been fetched since its first publication.
    is_new: bool = True

    state: State = State.QUEUED
    tenant: str | None = None
    throttled_by: LimitId | None = None
    #: None if no order is promised.
    position: Position | None = None
    #: Its number in the order of arrival. None if it may have passed the jobs in Kombu's list.
    arrival: int | None = None
    #: Set by a change of options or a rollback, after which the job may keep its old tenant and has no order.
    is_migrated: bool = False
    #: The delivery tag of its last fetch.
    tag: str = ""
    due_at: int = 0
    crashes: int = 0
    #: Whether the job was ordered when it was last fetched.
    was_ordered: bool = False
    #: Whether its ordered sequence waits for it, because it has failed or its worker is missing.
    stops_sequence: bool = False
    #: Whether its last fetch has ignored the load of its tenant.
    is_exempt: bool = False
    #: The limits that count the job as running.
    acquired: set[LimitId] = field(default_factory=set)
    #: For limits with costs: what the job's start has paid.
    charged: dict[LimitId, float] = field(default_factory=dict)
    #: The same, as settled since. It outlasts a yield.
    paid: dict[LimitId, float] = field(default_factory=dict)
    #: For a debounced job: the number of its last call, when it may start, and the latest such time.
    last_call: int = 0
    debounced_until: float = 0
    deadline: float = 0
    #: The state of the checkpoint in the message, and whether that marks the job as one that has yielded.
    saved_state: str = ""
    has_yielded: bool = False
    #: Whether the job had no tenant at its last fetch, although its queue had tenants then.
    lacks_tenant: bool = False
    #: Whether its reservation says that it would resume, and the task limits that it keeps if it is requeued now.
    has_checkpoint: bool = False
    permits: set[LimitId] = field(default_factory=set)

    @property
    def has_prompt_task(self) -> bool:
        """Whether a fetch may ack the jobs of its task."""
        return not (self.acks_late or self.limits)

    @property
    def is_hidden(self) -> bool:
        """Whether its caller has hidden its arguments. The name decides, so that no random draw changes."""
        return self.name.endswith("4")

    def __post_init__(self) -> None:
        self.id = self.id or self.name

    def may_be_older(self, other: Job) -> bool:
        """Return whether the job may have arrived before another of its queue and priority."""
        if self.is_migrated or other.is_migrated:
            return True
        if self.arrival is None or other.arrival is None:
            return True
        return self.arrival < other.arrival

    def __repr__(self) -> str:
        limit = self.throttled_by and self.throttled_by.name
        return f"{self.name}({self.queue} {self.priority} tenant={self.tenant} limit={limit})"


@dataclass
class Limit:
    """The state of a limit, apart from its running jobs and the rules in queue options."""

    default: LimitRule | None = None
    override: LimitRule | None = None
    paused_until: int = 0
    next_start: float = 0
    backoff_until: int = 0
    #: How many units beyond the burst a job with a cost has used.
    debt: float = 0


class Limits(dict[LimitId, Limit]):
    """The states of limits. Here, the id of an overall limit may name the queue whose options give its rule."""

    def __missing__(self, limit: LimitId) -> Limit:
        return self.setdefault(
            limit._replace(queue=None) if limit.scope == "overall" else limit, Limit()
        )


@dataclass
class Lock:
    """The lock of a queue with a single active consumer."""

    owner: str | None = None
    renewed_at: int = 0
    fencing_token: int = 0
    active_job: Job | None = None


class Estimate(NamedTuple):
    """What a queue expects of a tenant's next job. Times are milliseconds."""

    mean: float | None
    #: How many of the tenant's last jobs in a row were left out of the mean.
    outliers: int

    def add(self, run_time: int, queue_mean: float | None, *, is_free: bool) -> Estimate:
        """Return the estimate after one more job."""
        expected = self.mean or queue_mean or math.inf
        if is_free and run_time > OUTLIER_FACTOR * expected and self.outliers < MAX_OUTLIERS:
            return Estimate(expected, self.outliers + 1)
        mean = self.mean or run_time
        return Estimate(mean + (run_time - mean) / RUN_TIME_SMOOTHING, 0)


def names_concurrency(rule: LimitRule | None) -> bool:
    return bool(rule and (rule.concurrency is not None or rule.percent or rule.lifts_concurrency))


def combine_rules(*rules: LimitRule | None) -> LimitRule:
    """Take each part from the first rule that names it."""
    given = list(filter(None, rules))
    concurrency = next(filter(names_concurrency, given), LimitRule())
    rate = next((rule for rule in given if rule.interval_ms or rule.lifts_rate), LimitRule())
    burst = next((rule.burst for rule in given if rule.burst), None)
    return concurrency._replace(
        interval_ms=rate.interval_ms, lifts_rate=rate.lifts_rate, burst=burst
    )


def scale_rule(limit: TaskLimit, workers: int) -> LimitRule:
    """Return the rule of a task limit for a whole fleet."""
    factor = workers if limit.per_worker else 1
    return limit.rule._replace(interval_ms=limit.rule.interval_ms / factor)


class Model:
    """All queues and limits. A job that has succeeded or was deleted leaves ``jobs``."""

    def __init__(self, options: dict[str, QueueOptions], now: int) -> None:
        self.options = options
        self.now = now
        self.jobs: dict[str, Job] = {}
        self.limits = Limits()
        self.locks = defaultdict[str, Lock](Lock)
        #: The id of the job that has last started under each task limit with a concurrency of 1.
        self.last_starters: dict[LimitId, str] = {}
        #: The number of slots that serve each queue.
        self.slots = 0
        #: The plan of each tenant. The model does not know when jobs are classified, so the simulation reads
        #: these from Redis and checks them.
        self.plans: dict[str, LimitRule] = {}
        self._numbers = itertools.count(1)
        self._holders: dict[str, Job] = {}
        #: When each id was last revoked.
        self.revoked: dict[str, int] = {}
        #: The name and the state of each job that has joined a queue's history, oldest first.
        self.history = defaultdict[str, list[tuple[str, str]]](list)
        #: The jobs that stay on a wait list during another waiter's head start. The simulation reads these from Redis.
        self.held_back: set[str] = set()

    # Unique keys

    def get_holders(self) -> dict[str, Job]:
        """Return the job that holds each key. A key ends with its job, however that ends."""
        self._holders = {
            key: job
            for key, job in self._holders.items()
            if job.name in self.jobs and job.state is not State.FAILED
        }
        return self._holders

    def free_key(self, job: Job) -> None:
        self._holders = {key: holder for key, holder in self._holders.items() if holder is not job}

    # Jobs

    def select(self, state: State, queue: str | None = None) -> list[Job]:
        """Return the jobs in a state, of one queue or of all."""
        return [
            job for job in self.jobs.values() if job.state is state and queue in (None, job.queue)
        ]

    # Order

    def get_tenant(self, job: Job) -> str | None:
        """Return the tenant that the current options assign to a job."""
        return job.tenant_header if self.options[job.queue].tenant_header else None

    def is_grouped(self, job: Job) -> bool:
        return self.options[job.queue].ordered and job.tenant is not None

    def is_ordered(self, job: Job) -> bool:
        return self.options[job.queue].single_active or self.is_grouped(job)

    def move(self, job: Job, section: Section) -> None:
        """Put a job first among the requeued jobs, or last in another section."""
        number = next(self._numbers) * (-1 if section == "requeued" else 1)
        job.position = None if job.is_migrated else Position(section, number)

    def publish(self, job: Job) -> None:
        """Add a job to the back of its queue."""
        self.jobs[job.name] = job
        job.state, job.tenant, job.throttled_by = State.QUEUED, self.get_tenant(job), None
        job.acquired, job.permits, job.has_checkpoint = set(), set(), False
        job.arrival = next(self._numbers)
        self.move(job, "backlog")

    def reject(self, job: Job, listed: set[str]) -> None:
        """Put a job at the back of its subqueue, which is before the jobs that are *listed* in Kombu's list."""
        self.publish(job)
        behind = {
            other.position.number: other
            for other in map(self.jobs.__getitem__, listed)
            if other.position and other.position.section == "backlog"
        }
        for number in sorted(behind):
            behind[number].arrival = next(self._numbers)
            self.move(behind[number], "backlog")

    def requeue_front(self, job: Job) -> None:
        self.suspend(job)
        job.state = State.QUEUED
        if not self.is_ordered(job):
            self.move(job, "requeued")

    def throttle(self, job: Job, limit: LimitId) -> None:
        """Put a job behind the others that wait for a limit. An ordered job keeps its position."""
        if job.position and not self.is_ordered(job):
            if job.position.section == "requeued" or job.throttled_by == limit:
                job.position = None
            else:
                self.move(job, job.position.section)
        job.state, job.throttled_by = State.QUEUED, limit

    def schedule(self, job: Job, due_at: int) -> None:
        job.state, job.due_at = State.SCHEDULED, due_at
        self.jobs[job.name] = self.jobs.pop(job.name)  # Equal ETAs keep the order of scheduling.

    def promote_scheduled(self) -> None:
        for job in sorted(self.select(State.SCHEDULED), key=lambda job: job.due_at):
            if job.due_at <= self.now:
                self.promote(job)

    def promote(self, job: Job) -> None:
        arrival = job.arrival
        self.publish(job)
        job.arrival = arrival
        if self.is_ordered(job):
            job.arrival = None  # It may return through Kombu's list.
        else:
            self.move(job, "due")

    def migrate(self, queue: str) -> None:
        """Give up the order of the jobs that a queue has now."""
        for job in self.jobs.values():
            if job.queue == queue:
                job.is_migrated, job.position = True, None

    def is_behind(self, job: Job, other: Job) -> bool:
        """Return whether a queued job must wait for another one of the same queue and tenant."""
        same_priority, is_ordered = job.priority == other.priority, self.is_ordered(job)
        if is_ordered and other.throttled_by and not job.throttled_by:
            return same_priority or self.is_grouped(job)
        if same_priority and (is_ordered or job.throttled_by == other.throttled_by):
            return bool(job.position and other.position and other.position.precedes(job.position))
        return False

    def stop_sequence(self, job: Job) -> None:
        """Make the sequence of a job that has failed wait for it, if the queue stops at a failure."""
        if job.was_ordered and self.options[job.queue].stop_at_failure:
            for other in self.jobs.values():
                if (other.queue, other.priority, other.tenant) == (
                    job.queue,
                    job.priority,
                    job.tenant,
                ):
                    other.stops_sequence = other is job

    def is_stopped(self, job: Job) -> bool:
        """Return whether a queued job waits for a failed job of its sequence."""
        if job.throttled_by or not (
            self.is_ordered(job) and self.options[job.queue].stop_at_failure
        ):
            return False
        return any(
            other.stops_sequence
            and (other.queue, other.tenant) == (job.queue, job.tenant)
            and (other.priority == job.priority or self.is_grouped(job))
            for other in self.jobs.values()
        )

    # Limits

    def get_sources(self, limit: LimitId) -> list[tuple[LimitRule | None, bool]]:
        """Return a limit's rules, the strongest first, and whether each is an operator's."""
        state = self.limits[limit]
        own = (state.override, True)
        if limit.queue is None or limit.scope in ("retry", "resume"):
            return [own, (state.default, False)]
        options = self.options[limit.queue]
        if limit.name is None:
            return [own, (options.queue_limit, False)]
        if limit.scope == "tenant":
            return [own, (self.limits[LimitId("tenants", limit.queue)].override, True)]
        return [
            own,
            (options.tenant_limits.get(limit.name), False),
            (self.plans.get(limit.name), False),
            (self.limits[LimitId("tenants")].override, True),
            (options.tenant_default_limit, False),
        ]

    def get_rule(self, limit: LimitId) -> LimitRule | None:
        """Return the rule in force. No override lets a group run two jobs."""
        rule = combine_rules(*(rule for rule, _ in self.get_sources(limit)))
        if (
            limit.scope == "tenant"
            and self.options[str(limit.queue)].ordered
            and rule.concurrency != 0
        ):
            rule = rule._replace(concurrency=1, percent=None)
        if rule.concurrency is None and not rule.percent and not rule.interval_ms:
            return None
        return rule._replace(burst=rule.burst or 1)

    def _get_next_start(self, limit: LimitId, rule: LimitRule) -> float:
        """Return the theoretical arrival time of a rate. The debt from a slower, earlier rule is dropped."""
        state = self.limits[limit]
        is_stale = state.next_start > self.now + rule.interval_ms * max(rule.burst, state.debt)
        after_backoff = state.backoff_until + rule.interval_ms * (rule.burst - 1)
        return max(self.now if is_stale else state.next_start, after_backoff)

    def charge(self, limit: LimitId, cost: float) -> None:
        rule, state = self.get_rule(limit), self.limits[limit]
        if rule and rule.interval_ms:
            is_in_debt = not self.has_capacity(limit)
            start = max(self.now - RATE_TOLERANCE_MS, self._get_next_start(limit, rule))
            state.next_start = start + cost * rule.interval_ms
            if cost != 1 or is_in_debt:
                state.debt = math.ceil((state.next_start - self.now) / rule.interval_ms) + 1

    def settle_cost(self, job: Job, limit: LimitId, cost: float) -> None:
        """Charge or refund the difference to what a job has paid."""
        rule, paid = self.get_rule(limit), job.paid.get(limit)
        if rule and rule.interval_ms and paid is not None:
            job.paid[limit], state = cost, self.limits[limit]
            if cost > paid:
                self.charge(limit, cost - paid)
            elif cost < paid:
                state.next_start = (
                    self._get_next_start(limit, rule) - (paid - cost) * rule.interval_ms
                )

    def has_capacity(self, limit: LimitId, *, ignores_rate: bool = False) -> bool:
        if max(self.limits[limit].paused_until, self.limits[limit].backoff_until) > self.now:
            return False
        if not (rule := self.get_rule(limit)):
            return True
        available_at = self._get_next_start(limit, rule) - rule.interval_ms * (rule.burst - 1)
        if available_at > self.now and not ignores_rate:
            return False
        return self.get_room(limit) > 0

    def get_room(self, limit: LimitId) -> float:
        """Return how many more jobs a limit's concurrency allows."""
        rule, slots = self.get_rule(limit) or LimitRule(), self.slots
        running = sum(limit in job.acquired for job in self.jobs.values())
        if limit.scope == "overall":
            running = sum(self.count_running(queue, limit.name) for queue in self.options)
            slots *= any(each.tenant_header for each in self.options.values())
        if rule.percent:
            return max(1, rule.percent * slots // 100) - running
        return math.inf if rule.concurrency is None else rule.concurrency - running

    def is_restricted(self, job: Job) -> bool:
        """Return whether an operator has paused a running job's tenant, or allows it fewer jobs than it runs."""
        for limit in job.acquired:
            rule = limit.scope == "task" and "[" not in str(limit.name) and self.get_rule(limit)
            if rule and rule.concurrency is not None:
                return False  # The job would keep a shared limit.
        for limit in self.get_tenant_limits(job):
            state = self.limits[limit]
            sources = self.get_sources(limit)
            is_imposed = next(
                (imposed for rule, imposed in sources if names_concurrency(rule)), False
            )
            if state.paused_until > self.now or (is_imposed and self.get_room(limit) < 0):
                return True
        return False

    def get_tenant_limits(self, job: Job) -> list[LimitId]:
        own = LimitId("tenant", job.queue, job.tenant)
        return [own, own._replace(scope="overall")] if job.tenant else []

    def acquire(self, job: Job, limit: LimitId, cost: float | None = None) -> None:
        if self.get_rule(limit) or (limit.scope == "task" and self.limits[limit].default):
            job.acquired.add(limit)
            job.charged[limit] = 1 if cost is None else cost
            self.charge(limit, job.charged[limit])

    def refund(self, job: Job, limit: LimitId) -> None:
        job.acquired.remove(limit)
        if (rule := self.get_rule(limit)) and rule.interval_ms:
            refund_ms = job.charged.get(limit, 1) * rule.interval_ms
            self.limits[limit].next_start = self._get_next_start(limit, rule) - refund_ms

    def release(self, job: Job, *, started: bool) -> None:
        """Release a job's limits and lock. A job that has not started uses up no rate."""
        job.permits = {
            each for each in job.acquired if job.has_checkpoint and self._is_permit(each)
        }
        job.has_checkpoint = False
        for limit in () if started else list(job.acquired):
            self.refund(job, limit)
        job.acquired, job.charged = set(), {}
        if self.locks[job.queue].active_job is job:
            self.locks[job.queue].active_job = None

    def _is_permit(self, limit: LimitId) -> bool:
        rule = self.get_rule(limit)
        return limit.scope == "task" and (
            not self.limits[limit].default or bool(rule and rule.concurrency is not None)
        )

    def suspend(self, job: Job, until: int = 0) -> bool:
        """Let a job that was just released wait with its permits, if it has any."""
        if not job.permits:
            return False
        job.acquired, job.permits, job.state = job.permits, set(), State.QUEUED
        job.throttled_by = LimitId("resume", job.queue, job.tag)
        self.limits[job.throttled_by].paused_until = until
        return True

    def get_fetch_limits(self, job: Job) -> list[LimitId]:
        """Return the limits that must have capacity for a job to be fetched."""
        return list(
            filter(
                None, [LimitId.for_queue(job.queue), *self.get_tenant_limits(job), job.throttled_by]
            )
        )

    def may_be_handed_back(self, job: Job) -> bool:
        """Return whether a queue's last worker returns a waiting job to Kombu's list."""
        options = self.options[job.queue]
        is_scheduled = job.state is State.SCHEDULED
        return not (
            options.ordered
            or options.single_active
            or (job.due_at > self.now + MAX_DUE_IN_MS if is_scheduled else job.throttled_by)
            or (job.claim and job.claim.mode == "debounce")
            or not all(
                map(self.has_capacity, [LimitId.for_queue(job.queue), *self.get_tenant_limits(job)])
            )
        )

    # Fetching

    def get_runnable(self, queue: str) -> list[Job]:
        """Return the jobs of a queue that may run now, of the highest priority that has any."""
        if self.options[queue].single_active and self.locks[queue].active_job:
            return []
        by_tenant = defaultdict(list)
        for job in self.select(State.QUEUED, queue):
            by_tenant[job.tenant].append(job)
        runnable = [
            job
            for jobs in by_tenant.values()
            for job in jobs
            if not any(self.is_behind(job, other) for other in jobs)
            and not self.is_stopped(job)
            and job.name not in self.held_back
            and all(map(self.has_capacity, self.get_fetch_limits(job)))
        ]
        highest = min((job.priority for job in runnable), default=0)
        return [job for job in runnable if job.priority == highest]

    def may_keep_others_waiting(self, job: Job) -> bool:
        """Return whether another tenant has a job in the queue and priority of one that ends. If not, that is free."""
        return any(
            other.tenant != job.tenant or other.is_migrated or job.is_migrated
            for other in self.select(State.QUEUED, job.queue)
            if other.priority == job.priority
        )

    def count_running(self, queue: str, tenant: str | None) -> int:
        """Return the number of jobs that count toward a tenant's load."""
        limit = LimitId.for_tenant(queue, tenant or "")
        return sum(limit in job.acquired for job in self.jobs.values())

    def count_queue(self, queue: str) -> int:
        """Return the number of jobs that make a queue busy."""
        held = (limit for job in self.jobs.values() for limit in job.acquired)
        return sum(limit[:2] == ("tenant", queue) for limit in held)

    def order_queues(
        self,
        strategy: Strategy,
        served: list[str],
        rank: Callable[[str], float],
        busy: Callable[[str], float],
        *,
        priority_across_queues: bool,
    ) -> list[str]:
        """Return the queues in the order of a strategy. The worker's latest job came from the last of *served*."""
        queues = list(self.options)
        turns = [queue for queue in queues if queue not in served] + served
        if strategy == "round_robin" and priority_across_queues:
            return turns
        if strategy == "least_busy":
            return sorted(turns, key=lambda queue: (rank(queue), busy(queue)))
        if strategy in ("max_len", "min_len"):
            sign = -1 if strategy == "max_len" else 1
            return sorted(queues, key=lambda queue: sign * len(self.select(State.QUEUED, queue)))
        if strategy in ("priority", "round_robin"):
            first = queues.index(served[-1]) + 1 if strategy == "round_robin" and served else 0
            return queues[first:] + queues[:first]
        # Any other strategy is compared with its twin.
        selector = Selector(strategy, queues, {queue: rank(queue) for queue in queues})
        for queue in served:
            selector.record_start(queue)
        return selector.order(queues, lambda queue: len(self.select(State.QUEUED, queue)), busy)

    def get_candidates(
        self, worker_id: str, queues: list[str], *, may_lock: bool, priority_across_queues: bool
    ) -> list[Job]:
        """Return the jobs of which a worker's fetch must return one."""
        by_queue = []
        for queue in queues:
            lock = self.locks[queue]
            is_locked = lock.owner not in (None, worker_id)
            is_locked &= self.now - lock.renewed_at < LOCK_TTL_MS
            if self.options[queue].single_active and (is_locked or not may_lock):
                continue
            if runnable := self.get_runnable(queue):
                by_queue.append(runnable)
        if priority_across_queues:
            by_queue.sort(key=lambda jobs: jobs[0].priority)
        return by_queue[0] if by_queue else []

    def reserve(self, job: Job, worker_id: str, fencing_token: int | None) -> None:
        """Record a fetch, and check its fencing token."""
        job.state, job.is_new, job.was_ordered = State.RESERVED, False, self.is_ordered(job)
        job.has_checkpoint = bool(job.throttled_by and job.throttled_by.scope == "resume")
        job.charged = dict.fromkeys(job.acquired, 0)
        for limit in self.get_fetch_limits(job):
            if limit.scope != "task" or (self.limits[limit].default and self.get_rule(limit)):
                self.acquire(job, limit)
        job.acquired.update(self.get_tenant_limits(job))
        if self.options[job.queue].tenant_header:  # Even without a rule, for fair share.
            job.acquired.add(LimitId.for_tenant(job.queue, job.tenant or ""))
        assert bool(fencing_token) == self.options[job.queue].single_active
        if fencing_token:
            lock = self.locks[job.queue]
            if lock.owner == worker_id:
                assert fencing_token == lock.fencing_token, "the owner's fencing token changed"
            else:
                assert fencing_token > lock.fencing_token, "a new owner got an old fencing token"
            self.locks[job.queue] = Lock(worker_id, self.now, fencing_token, job)
