"""Simulated workers, which make each call to both the scripts and the model, and compare the results."""

from __future__ import annotations

import itertools
import json
import math
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime
from functools import partial
from random import Random
from typing import Any

import pytest

from celery_strategies.broker.constants import (
    BORROW_GAP_MS,
    BORROWED_FIELD,
    HIDDEN_HEADER,
    ID_SEPARATOR,
    NO_TENANT_RECENT_FIELD,
    RECENT_FIELD,
    SEQUENCE_HEADER,
    UNIQUE_FIELD,
)
from celery_strategies.broker.keys import Keys, KombuNames
from celery_strategies.broker.models import (
    Admission,
    CancelReason,
    DeliveryTag,
    JobStage,
    LimitId,
    Placement,
    QueueOptions,
    QueueSpec,
    RecordState,
    RequeueReason,
    Reservation,
    WorkerInfo,
    encode_properties,
)
from celery_strategies.broker.operations.queries import get_exempt_tag
from celery_strategies.broker.presence import PresenceSubscription
from celery_strategies.contrib.deduplication.models import UniqueClaim
from celery_strategies.contrib.deduplication.publisher import UniqueCall
from celery_strategies.contrib.deduplication.store import start_unique
from celery_strategies.settings import LimitRule
from celery_strategies.strategies import Strategy
from tests.broker.fleet import build_message
from tests.broker.model import Estimate, Job, Model, State, scale_rule
from tests.broker.plans import Plans
from tests.broker.simulated_store import SimulatedStore, Snapshot
from tests.broker.usage_model import UsageModel
from tests.support.records import parse_subqueue_key
from tests.support.waiting import wait_until

START_MS = 1_800_000_000_000
LEASE_MS, STANDBY_BACKOFF_MS, SUSPECT_DELAY_MS = 10_000, 3000, 1000
LOST_JOB_GRACE_MS, MAX_HEAD_START_MS = 2000, 1000
MAX_CRASHES_AT_FRONT = 5
DEBOUNCE_MS, MAX_DEBOUNCE_MS = 300, 1200
KEY_NAMES = (KombuNames(), KombuNames("app:", sep=":"))
PRIORITIES = (0, 3, 9)
SUCCESS = b"1 succeeded:0:task"
EXPIRY = b"0 expired::task"
PROMPT_TASK = "prompt"
UUID_TENANT = "c0000000-0000-0000-0000-000000000000"


def use_typed_headers(headers: dict[str, Any]) -> None:
    """Write a tenant and a weight as Kombu does for a stock producer that passes a UUID and a Decimal."""
    if headers.get("fair_key") == UUID_TENANT:
        headers["fair_key"] = {
            "__type__": "uuid",
            "__value__": {"hex": UUID_TENANT.replace("-", "")},
        }
    if "fair_weight" in headers:
        headers["fair_weight"] = {"__type__": "decimal", "__value__": str(headers["fair_weight"])}


@dataclass
class Delivery:
    """A job in a slot."""

    job: Job
    reservation: Reservation
    #: Unix milliseconds; None until the job starts.
    started_at: int | None = None
    is_suspect: bool = False
    is_isolated: bool = False
    #: The number of the latest checkpoint that Redis has saved.
    saved_number: int = 0
    #: Whether the job was requeued because its worker had lost the lease.
    was_taken_over: bool = False
    #: Whether it counts a crash, and is blamed for that, if its worker is recovered.
    has_crashed: bool = False
    is_blamed: bool = False
    #: Whether the job held a unique key until it was detached.
    had_key: bool = False


@dataclass
class Worker:
    """One start of a worker."""

    id: str
    strategy: Strategy = "priority"
    is_standby: bool = False
    is_candidate: bool = field(default=True, kw_only=True)
    priority_across_queues: bool = False
    #: What the worker reports. It may fetch with more slots, as while its pool shrinks.
    slots: int = 2
    #: By slot.
    deliveries: dict[int, Delivery] = field(default_factory=dict)
    last_fetches: dict[int, Callable[[], object]] = field(default_factory=dict)
    #: The calls that a newer fetch of the same slot has followed.
    old_fetches: list[Callable[[], object]] = field(default_factory=list)
    #: The queues from which the worker has had jobs, the latest last.
    served: list[str] = field(default_factory=list)
    last_fetch_at: int = 0
    last_job_at: int = 0
    #: They never decrease from one of the simulation's queues to the next.
    ranks: dict[str, int] = field(default_factory=dict)

    @property
    def has_default_lease(self) -> bool:
        """One worker in four has an explicit lease, with which its jobs are requeued at once."""
        return sum(self.id.encode()) % 4 > 0

    def get_rank(self, queue: str) -> float:
        return self.ranks.get(queue, math.inf)


def get_name(message: bytes | None) -> str:
    """Return the name of a job. It is in a header that even a succeeded job keeps, since task ids repeat."""
    return str(json.loads(message or b"")["headers"]["argsrepr"])


def _get_subqueue(job: Job) -> tuple[object, ...]:
    return job.queue, job.priority, job.tenant, job.throttled_by


class Simulation:
    """Workers that consume all queues in *options*, on an empty Redis. Some replies are lost at random."""

    #: Whether the workers have met a newer layout. Nothing is deduplicated then, so no job with a claim is published.
    is_draining = False

    def __init__(
        self,
        store: SimulatedStore,
        random: Random,
        options: dict[str, QueueOptions],
        workers: list[Worker],
    ) -> None:
        store.connection.execute("FLUSHALL")
        store.keys, store.now_us = Keys(random.choice(KEY_NAMES)), START_MS * 1000
        self.store, self.random, self.workers = store, random, workers
        self.model = Model(options, START_MS)
        self.plans = Plans(self.model, store)
        self.queues = [QueueSpec(name, PRIORITIES) for name in options]
        self.max_deliveries = random.choice([0, 1, 2, 3])
        self.history_size = random.choice([0, 0, 1, 4])
        self.history_tenants: dict[str, str | None] = {}
        self.numbers = itertools.count(1)
        self.history: list[str] = []
        #: Calls that must change nothing if they arrive again.
        self.sent_calls: list[Callable[[], object]] = []
        self.usage = UsageModel(store)
        #: The failed jobs that have not taken the failure path, each with the end of its claim.
        self.unreported: dict[str, int] = {}
        #: The jobs in Kombu's lists after the last fetch, for each queue whose workers have not been woken since.
        self._asleep: dict[str, set[str]] = {}
        #: The queues whose markers a fetch must have set since the last check.
        self._passed_on: set[str] = set()
        self._backlogs = itertools.cycle(itertools.product(options, "abc"))
        #: The worker whose fetch has found no job since the last check.
        self._idle_worker: Worker | None = None
        #: By queue and tenant: every weight that it has had.
        self.seen_weights = defaultdict[tuple[str, str | None], set[float]](set)
        #: The queues that have ignored the weights in messages at some time.
        self._unweighted: set[str] = set()
        #: By queue: when a worker with least_busy has last fetched a job.
        self.started_at = dict.fromkeys(options, 0)
        #: Whether callers die before they have emptied the outbox.
        self.caller_dies = False
        store.before_return = self._before_return
        self.send_heartbeats()

    def log(self, *words: object) -> None:
        self.history.append(" ".join(map(str, (self.model.now - START_MS, *words))))

    def send(self, call: Callable[[], bool]) -> bool:
        """Make a call about a reservation, and keep it to be repeated later."""
        self.sent_calls.append(call)
        return call()

    def publish(self, job: Job) -> None:
        job.saved_state, job.has_yielded = "", False
        job.cancel_reason = None
        message = json.loads(build_message(job.id, job.tenant_header, job.weight))
        task = PROMPT_TASK if job.has_prompt_task else "task"
        first = {"lang": "py", "task": task, "id": job.id, "eta": None, "expires": None}
        message["headers"] = first | message["headers"]
        if job.id.endswith(tuple("13579")):
            use_typed_headers(message["headers"])
        message["headers"]["argsrepr"] = job.name
        if job.is_hidden:
            message["headers"][HIDDEN_HEADER] = {"kwargsrepr": "(hidden)"}
        message["headers"].update({"retries": int(job.is_retry), SEQUENCE_HEADER: job.retried_in})
        if job.eta:
            eta = datetime.fromtimestamp(job.eta / 1000, UTC)
            message["headers"]["eta"] = eta.isoformat()
        self.plans.add_headers(job, message["headers"])
        self.log(
            "publish",
            job,
            job.id,
            job.concurrency,
            job.claim,
            *(limit.name for limit in job.limits),
        )
        self.seen_weights[job.queue, job.tenant_header].add(job.weight or 1)
        if job.claim:
            self._publish_unique(job, job.claim, message)
            return
        key = self.store.keys.kombu_list(job.queue, job.priority)
        self.store.connection.execute("LPUSH", key, json.dumps(message))
        self.model.publish(job)

    def _publish_unique(self, job: Job, claim: UniqueClaim, message: dict[str, Any]) -> None:
        """Call a unique or debounced task, and check which job stands for the call."""
        model, number = self.model, next(self.numbers)
        holder = model.get_holders().get(claim.key)
        is_debounced = claim.mode == "debounce" and not job.is_retry
        # A job that is unique until its start serves only the calls that are neither earlier nor more urgent.
        is_ahead = (
            holder
            and claim.mode == "start"
            and (job.priority < holder.priority or max(job.eta, model.now) + 1000 < holder.eta)
        )
        is_duplicate = holder and not job.is_retry and not is_ahead
        delay_ms = DEBOUNCE_MS if is_debounced else max(0, job.eta - model.now)
        message["headers"].update(
            call=number, argsrepr=(holder if holder and is_duplicate else job).name
        )
        message[UNIQUE_FIELD] = claim._replace(token=f"{number:x}").encode()
        call = UniqueCall(
            json.dumps(message), claim.key, f"{number:x}", claim.mode, "retry" if job.is_retry else "call",
            job.id, "task", job.queue, job.priority, model.now,
            delay_ms=delay_ms, max_wait_ms=MAX_DEBOUNCE_MS,
        )  # fmt: skip
        self.store.loses_next_reply = not job.is_retry and self.random.random() < 0.2
        job_id = self.store.run_script("publish_unique", *call.get_arguments())[0].decode()
        if holder and is_duplicate:
            assert job_id == holder.id, f"{job} is a duplicate of {holder}"
            job = holder
        else:
            assert job_id == job.id, f"{job} was dropped for {job_id}"
            model.publish(job)
            if not job.is_retry or (claim.mode == "end" and holder and holder.id == job.id):
                model.get_holders()[claim.key] = job
            if is_debounced:
                job.deadline = model.now + MAX_DEBOUNCE_MS
                job.arrival = None
                job.state = State.SCHEDULED
        if is_debounced:
            job.last_call, job.debounced_until = number, min(model.now + DEBOUNCE_MS, job.deadline)
            if job.state is State.SCHEDULED:
                model.schedule(job, int(job.debounced_until))

    # Slots

    def fetch(self, worker: Worker, slot: int) -> Job | None:
        """Ack a slot's running job, if any, and check that the fetch returns a job exactly if one may run."""
        model, ack = self.model, None
        if previous := worker.deliveries.pop(slot, None):
            model.release(model.jobs.pop(previous.job.name), started=True)
            ack = previous.reservation.tag
            self.add_to_history(previous.job)
            self._count_end(previous.job)
        timers, delays = self._read_timers(), list[float]()
        plans = model.plans
        woken_for = self.queues[slot % len(self.queues)].name
        for _ in range(self.random.choice([1] * 8 + [2, 3])):  # Only the last reply arrives.
            arguments = (worker.id, slot, self.queues, worker.strategy)
            call = partial(
                self.store.fetch,
                *arguments,
                ranks=worker.ranks,
                priority_across_queues=worker.priority_across_queues,
                ack=ack,
                stats_entry=SUCCESS,
                call_number=next(self.numbers),
                woken_for=woken_for,
                on_timer=delays.append,
            )
            if slot in worker.last_fetches:
                worker.old_fetches.append(worker.last_fetches[slot])
            worker.last_fetches[slot], reservation = call, call()
        assert not reservation or reservation.message, (
            "a job that has not started counts as finished"
        )
        job = model.jobs[get_name(reservation.message)] if reservation else None
        self.log("fetch", worker.id, slot, "acks", previous and previous.job.name, "gets", job)
        for _, _, due_ms in self._read_timers() - timers:
            reported_ms = model.now + round(1000 * min(delays, default=1e12))
            assert reported_ms <= due_ms, f"the fetch has not reported a timer at {due_ms}"

        self.plans.read()
        self.read_head_starts(job, is_fetch=True)
        if self.is_draining:
            assert not job, f"{job} was fetched under a newer layout"
            worker.last_fetch_at = model.now
            return None
        self._excuse_passed_jobs(worker, job, plans)
        queues = model.order_queues(
            worker.strategy,
            worker.served,
            worker.get_rank,
            partial(self._count_busy, worker, job, previous and previous.job),
            priority_across_queues=worker.priority_across_queues,
        )
        candidates = model.get_candidates(
            worker.id,
            queues,
            may_lock=worker.is_candidate and not worker.is_standby,
            priority_across_queues=worker.priority_across_queues,
        )
        backoff_ms = STANDBY_BACKOFF_MS if worker.is_standby else 0
        may_back_off = model.now < worker.last_fetch_at + backoff_ms
        worker.last_fetch_at = model.now
        if not job or not reservation:
            assert may_back_off or not candidates, f"no job was fetched, but {candidates} may run"
            self._idle_worker = None if worker.is_standby else worker
            return None
        assert job in candidates, f"{job} was fetched instead of one of {candidates}"
        job.is_exempt = get_exempt_tag(self.store, job.queue) == reservation.tag
        if job.is_exempt:
            self._check_exemption(job, candidates)
        else:
            self._check_share(job, candidates)
        assert model.now >= worker.last_job_at + backoff_ms, "a standby did not back off"
        assert reservation.throttled_by == job.throttled_by
        self._check_message(job, reservation)
        assert bool(reservation.sequence_id) == model.is_ordered(job)
        self._check_prompt(job, reservation)
        model.reserve(job, worker.id, reservation.fencing_token)
        if reservation.is_prompt:
            job.state = State.ACKED_EARLY
        if worker.strategy == "least_busy":
            job.acquired.add(LimitId.for_tenant(job.queue, job.tenant or ""))
            self.started_at[job.queue] = model.now
        job.tag = reservation.tag.encode()
        job.lacks_tenant = job.tenant is None and bool(model.options[job.queue].tenant_header)
        worker.deliveries[slot] = Delivery(job, reservation)
        worker.served = [*(queue for queue in worker.served if queue != job.queue), job.queue]
        worker.last_job_at = model.now
        self._passed_on |= {job.queue, woken_for}
        return job

    def get_demands(self, worker: Worker, queue: str) -> list[int]:
        """Return the values that a queue's demand may have, since the model does not know whose turn it is."""
        model, key = self.model, self.store.keys.run_times(queue)
        pause_ms, demands = max(1, abs(model.now - self.started_at[queue])), []
        for job in model.select(State.QUEUED, queue):
            for tenant in {job.tenant, None if job.is_migrated else job.tenant}:
                fields = tenant or NO_TENANT_RECENT_FIELD, RECENT_FIELD, BORROWED_FIELD
                mean, recent, borrowed = self.store.connection.execute("HMGET", key, *fields)
                pace = int(max(float(mean or 0), float(recent or 1000)) / pause_ms)
                counts = [model.count_running(queue, tenant)] if tenant else [0, int(borrowed or 0)]
                limit = LimitId.for_tenant(queue, tenant or "")
                own = (each.job.acquired for each in worker.deliveries.values())
                if tenant and worker.slots > 1 and not any(limit in each for each in own):
                    counts = [0]
                demands += [count + pace for count in counts]
        return demands

    def _count_busy(
        self, worker: Worker, fetched: Job | None, acked: Job | None, queue: str
    ) -> int:
        """Return how busy a queue is for least_busy: at least if the job was *fetched* from it, and else at most."""
        count, demands = self.model.count_queue(queue), self.get_demands(worker, queue)
        served = [each for each in worker.served if worker.get_rank(each) == worker.get_rank(queue)]
        later = served[served.index(queue) + 1 :] if queue in served else None
        if fetched and fetched.queue == queue:
            may_apply = later != [] or (acked and acked.queue == queue)
            return min([count, *demands]) if may_apply else count
        later = served if later is None else later
        is_passed_over = any(self.model.count_queue(each) < count for each in later)
        is_passed_over &= abs(self.model.now - self.started_at[queue]) >= BORROW_GAP_MS
        return (
            min(count, max(demands))
            if demands and is_passed_over and not worker.is_standby
            else count
        )

    def _check_prompt(self, job: Job, reservation: Reservation) -> None:
        """Check that a fetch acks a new job exactly if that will start at once, and never one that may have to wait."""
        may_wait = job.eta or job.claim or job.crashes or job.throttled_by or job.cancel_reason
        may_wait = may_wait or job.saved_state or reservation.sequence_id
        if may_wait or job.is_hidden or not job.has_prompt_task:
            assert not reservation.is_prompt, f"{job} was acked, although it may not start"
        elif job.is_new:
            assert reservation.is_prompt, f"{job} needs a second round trip"

    def _check_message(self, job: Job, reservation: Reservation) -> None:
        """Check that a fetched job has its id, and that it is cancelled exactly if it should be."""
        headers = json.loads(reservation.message or b"")["headers"]
        assert headers["id"] == job.id, f"{job} has the id {headers['id']}"
        assert reservation.is_cancelled == bool(job.cancel_reason), f"{job}: {job.cancel_reason}"

    def end_as_cancelled(self, job: Job) -> None:
        job.state = State.CANCELLED
        job.stops_sequence = False
        job.acquired = set()
        self.model.free_key(job)
        self.unreported[job.name] = 0

    def end_cancelled_jobs(self) -> None:
        """Note that the cancelled jobs which slots have put back have ended instead."""
        for job in self.model.select(State.QUEUED) + self.model.select(State.SCHEDULED):
            if job.cancel_reason:
                self.end_as_cancelled(job)

    def add_to_history(self, job: Job, state: str = "succeeded") -> None:
        self.model.history[job.queue].append((job.name, state))
        self.history_tenants[job.name] = job.tenant

    def read_head_starts(self, fetched: Job | None = None, *, is_fetch: bool = False) -> None:
        """Note the jobs that may have had to let another waiter go first, and check that such a wait is short."""
        model, execute = self.model, self.store.connection.execute
        waiting = [job for job in model.select(State.QUEUED) if job.throttled_by]
        model.held_back = set()
        for tenant in {job.tenant for job in model.select(State.QUEUED) if job.tenant}:
            key = self.store.keys.limit(LimitId.for_tenant(None, tenant))
            kept_for, until = execute("HMGET", key, "kept_for", "kept_until")
            assert float(until or 0) <= model.now + 100, (
                f"the permit of {tenant} idles for too long"
            )
            # A fetch ends the hand-over to its own job.
            queue = kept_for.decode() if float(until or 0) > model.now else None
            if fetched and fetched.tenant == tenant and not queue:
                queue = fetched.queue
            model.held_back |= {
                job.name
                for job in model.select(State.QUEUED)
                if job.tenant == tenant
                and queue not in (None, job.queue)
                and model.get_rule(limit := LimitId("overall", job.queue, tenant))
                and model.get_room(limit) == 1
            }
        for limit in {job.throttled_by for job in waiting if job.throttled_by}:
            until = float(execute("HGET", self.store.keys.limit(limit), "head_start") or 0)
            assert until <= model.now + MAX_HEAD_START_MS, f"{limit} stands idle for too long"
            jobs = [job for job in waiting if job.throttled_by == limit]
            # A fetch ends the head start of its own job, and of one that turns out to wait for its tenant. It wakes a
            # worker for the queues that it has passed by then.
            waits_for_tenant = is_fetch and not all(
                model.has_capacity(each) for job in jobs for each in model.get_tenant_limits(job)
            )
            may_have_had_one = (
                (fetched in jobs or waits_for_tenant)
                and any(job.tenant for job in jobs)
                and (
                    len({job.queue for job in jobs}) > 1
                    or (fetched in jobs and any(each.cost for each in fetched.limits))
                )
            )
            kept_until = float(execute("HGET", self.store.keys.limit(limit), "kept_until") or 0)
            if max(until, kept_until) > model.now or may_have_had_one:
                model.held_back |= {
                    job.name
                    for job in jobs
                    if not fetched or _get_subqueue(job) != _get_subqueue(fetched)
                }

    def _excuse_passed_jobs(
        self, worker: Worker, fetched: Job | None, plans: dict[str, LimitRule]
    ) -> None:
        """Note the jobs that a fetch may have passed before it found a new plan.

        It classifies new messages queue by queue, and with ``priority_across_queues`` also priority by priority.
        """
        model = self.model
        for job in model.select(State.QUEUED):
            if not job.tenant or (fetched and _get_subqueue(job) == _get_subqueue(fetched)):
                continue
            has_new_plan = plans.get(job.tenant) != model.plans.get(job.tenant)
            has_new_plan |= job.tenant in self.plans.unsettled
            if has_new_plan and (len(self.queues) > 1 or worker.priority_across_queues):
                model.held_back.add(job.name)

    def _read_timers(self) -> set[tuple[str, bytes, float]]:
        """Return the queue, the limit and the due time of each timer."""
        names = [queue.name for queue in self.queues]
        replies = self.store.connection.pipeline(
            *(("ZRANGE", self.store.keys.timers(name), 0, -1, "WITHSCORES") for name in names)
        )
        return {
            (name, limit, float(due_ms))
            for name, reply in zip(names, replies, strict=True)
            for limit, due_ms in zip(reply[::2], reply[1::2], strict=True)
        }

    def get_weights(self, queue: str, tenant: str | None) -> set[float]:
        """Return the weights that a tenant may have."""
        return self.seen_weights[queue, tenant] | ({1} if queue in self._unweighted else set())

    def _check_exemption(self, job: Job, candidates: list[Job]) -> None:
        """Check that a job's queue may start a job whatever the load of its tenant."""
        model = self.model
        assert model.options[job.queue].share_by_time, f"{job} is exempt when sharing by jobs"
        assert model.count_queue(job.queue) >= 3, f"{job} is exempt on too few slots"
        running = model.select(State.RESERVED, job.queue) + model.select(
            State.ACKED_EARLY, job.queue
        )
        others = [other for other in running if other.is_exempt and other.acquired]
        assert not others, f"{job} is exempt beside {others}"
        # The model does not know whose turn it is, so any other tenant's next job may be the displaced one.
        ready = candidates + [model.jobs[name] for name in model.held_back]
        rivals = [each for each in ready if each.tenant != job.tenant or each.is_migrated]
        assert any(map(job.may_be_older, rivals)), f"{job} is exempt, but newer than {rivals}"

    def _check_share(self, job: Job, candidates: list[Job]) -> None:
        """Check that a job's tenant should not have been passed over for one whose job needs no task limit."""
        model = self.model
        if not model.options[job.queue].tenant_header or any(
            each.is_migrated for each in candidates
        ):
            return
        if job.throttled_by and not any(
            other.tenant == job.tenant and job.throttled_by in other.acquired
            for other in model.jobs.values()
        ):
            return  # The job may lag on its limit's wait list.
        rivals = {each.tenant for each in candidates if not each.throttled_by} - {job.tenant}
        counts = {each: model.count_running(job.queue, each) for each in {job.tenant, *rivals}}
        # The largest weight that the job's tenant may have, against the smallest of each rival.
        load = counts.pop(job.tenant) / max(self.get_weights(job.queue, job.tenant))
        levels = {
            tenant: (count + 1) / min(self.get_weights(job.queue, tenant))
            for tenant, count in counts.items()
        }
        level = min(levels.values(), default=math.inf)
        assert load < level, f"{job} was fetched at a load of {load}, beside {counts}"

    def start(self, worker: Worker, slot: int) -> bool:
        """Handle a fetched job as a slot does, and return whether the job has started."""
        delivery, now = worker.deliveries[slot], self.model.now
        job = delivery.job
        if not self._admit_suspect(worker, delivery):
            self.schedule(worker, slot, now + SUSPECT_DELAY_MS, keep_position=True)
        elif job.is_discarded or job.cancel_reason:
            self.ack(worker, slot)
        elif job.eta > now:
            is_own_retry = job.is_retry and job.retried_in == delivery.reservation.sequence_id
            self.schedule(worker, slot, job.eta, keep_position=is_own_retry)
        elif self._acquire_limits(worker, slot) and self._start_unique(worker, slot):
            self.log("start", job)
            delivery.started_at = now
            self.settle_cost(delivery)
            tag, is_prompt = delivery.reservation.tag, delivery.reservation.is_prompt
            # A slot also acks a prompt job if its lease may have ended since the fetch.
            if not job.acks_late and (not is_prompt or self.random.random() < 0.5):
                for _ in range(self.random.randint(1, 2)):
                    assert self.send(partial(self.store.ack_early, tag))
                job.state = State.ACKED_EARLY
        self.end_cancelled_jobs()
        return delivery.started_at is not None

    def _start_unique(self, worker: Worker, slot: int) -> bool:
        """Check that a debounced job starts only after its wait, and with its last call. Free the key of any job."""
        model, delivery = self.model, worker.deliveries[slot]
        job, message = delivery.job, json.loads(delivery.reservation.message or b"")
        if not job.claim or job.claim.mode == "end":
            return True
        is_debounced = job.claim.mode == "debounce" and job in model.get_holders().values()
        if is_debounced and not self.is_draining and self.random.random() < 0.2:
            self.publish(replace(job, name=f"j{next(self.numbers)}", id=""))
        is_early = is_debounced and job.debounced_until > model.now
        is_outdated = is_debounced and message["headers"]["call"] != job.last_call
        self.store.loses_next_reply = self.random.random() < 0.1
        may_start = self.send(partial(start_unique, self.store, delivery.reservation.tag))
        assert may_start != (is_early or is_outdated), f"wrong start of {job}"
        if not is_early:
            model.free_key(job)
        if not may_start:
            del worker.deliveries[slot]
            model.release(job, started=False)
            if is_early:
                model.schedule(job, int(job.debounced_until))
            else:
                model.requeue_front(job)
        return may_start

    def back_off(self, worker: Worker, slot: int, delay_ms: int) -> None:
        """Suspend the first limit of a running job."""
        delivery = worker.deliveries[slot]
        limit = LimitId.for_task(delivery.job.limits[0].name)
        properties = encode_properties(json.loads(delivery.reservation.message or b""))
        call = partial(
            self.store.back_off, properties=properties, delay=delay_ms / 1000, target=[limit]
        )
        job, state = self._settle(worker, slot, call), self.model.limits[limit]
        state.backoff_until = max(
            state.backoff_until, self.model.now + delay_ms + 1
        )  # The script rounds up.
        job.throttled_by = limit
        if job.claim and job.claim.mode == "start" and not job.saved_state:
            self.model.get_holders().setdefault(job.claim.key, job)
        self.model.requeue_front(job)

    def settle_cost(self, delivery: Delivery) -> None:
        """Let a running job correct its cost up to twice, at each of its limits that has one."""
        job = delivery.job
        for limit in (each for each in job.limits if each.cost is not None):
            for cost in self.random.sample([0, 1.5, 5, 20], self.random.randrange(3)):
                self.log("settle", job, cost)
                self.store.loses_next_reply = self.random.random() < 0.3
                self.store.settle_costs(delivery.reservation.tag, {limit.name: cost})
                self.model.settle_cost(job, LimitId.for_task(limit.name), cost)

    def _admit_suspect(self, worker: Worker, delivery: Delivery) -> bool:
        if not self.max_deliveries or not delivery.job.crashes:
            return True
        suspects = [other for other in worker.deliveries.values() if other.is_suspect]
        delivery.is_suspect = True
        delivery.is_isolated = delivery.job.crashes >= self.max_deliveries
        expected = not any(delivery.is_isolated or other.is_isolated for other in suspects)
        call = partial(self.store.admit_suspect, delivery.reservation.tag, self.max_deliveries)
        assert self.send(call) == expected, f"wrong admission of the suspect {delivery.job}"
        return expected

    def _request_limits(self, delivery: Delivery, *, resumes: bool = False) -> bool:
        """Call the script, and check what it says about the job's locks."""
        job, tag, starters = delivery.job, delivery.reservation.tag, self.model.last_starters
        locks = {LimitId.for_task(each.name) for each in job.limits if each.is_lock}
        kept = locks & job.acquired if job.has_checkpoint else set()
        admission = self.send(partial(self.store.acquire_limits, tag, job.limits, resumes=resumes))
        if admission == Admission.ADMITTED:
            lost = [each for each in locks - kept if starters.get(each) != job.id]
            assert not lost, f"{job} would resume, although another job has had {lost}"
        elif admission:
            assert locks - kept, f"{job} would start over, although it has kept its locks"
            job.has_checkpoint = False
        if admission:
            starters.update(dict.fromkeys(locks, job.id))
        return bool(admission)

    def _acquire_limits(self, worker: Worker, slot: int) -> bool:
        model, delivery = self.model, worker.deliveries[slot]
        job = delivery.job
        if not job.limits and not job.throttled_by:
            return True
        rules = {
            LimitId.for_task(limit.name): scale_rule(limit, len(self.workers))
            for limit in job.limits
        }
        costs = {LimitId.for_task(limit.name): limit.cost for limit in job.limits}
        # The fetch has acquired a limit without knowing the job's cost, and before any back-off.
        needed = [
            limit
            for limit in rules
            if limit not in job.acquired
            or costs[limit]
            or model.limits[limit].backoff_until > model.now
        ]
        self.store.loses_next_reply = self.random.random() < 0.1
        if self._request_limits(delivery):
            for limit, rule in rules.items():
                model.limits[limit].default = rule
            for limit in needed:
                if limit in job.acquired:
                    model.refund(job, limit)
                assert model.has_capacity(limit), f"{job} exceeds {limit}"
                model.acquire(job, limit, costs[limit])
            job.throttled_by = job.throttled_by or needed[0]
            job.paid = {limit: cost for limit, cost in costs.items() if cost is not None}
            return True
        snapshot = self.store.take_snapshot()
        self._read_default_rules(snapshot)
        location = parse_subqueue_key(dict(snapshot.messages).get(job.name, ""))
        exhausted = location[2].limit if location else None
        assert exhausted in needed, f"{job} was throttled, but waits for none of {needed}"
        has_waiters = any(other.throttled_by == exhausted for other in model.select(State.QUEUED))
        del worker.deliveries[slot]
        model.release(job, started=False)
        model.throttle(job, exhausted)
        key, execute = self.store.keys.limit(exhausted), self.store.connection.execute
        held_until, kept_until = (
            int(each or 0) for each in execute("HMGET", key, "held_until", "kept_until")
        )
        has_waiters |= kept_until > model.now
        if held_until > model.limits[exhausted].paused_until:  # The job keeps its turn at a rate.
            assert costs[exhausted], f"{exhausted} waits, although it has no costs"
            assert held_until == model.now + 100
            model.limits[exhausted].paused_until = held_until
        assert has_waiters or not model.has_capacity(exhausted), f"{job} was throttled needlessly"
        self.log("throttle", job)
        return False

    def _settle(self, worker: Worker, slot: int, call: partial[bool]) -> Job:
        """End a reservation with a method of the store, and return its job."""
        delivery = worker.deliveries.pop(slot)
        self.log(call.func.__name__, delivery.job, call.keywords)
        assert self.send(partial(call, delivery.reservation.tag))
        assert self.random.random() < 0.8 or not call(delivery.reservation.tag)
        self.model.release(delivery.job, started=delivery.started_at is not None)
        return delivery.job

    @contextmanager
    def _check_credit(self, worker: Worker, slot: int) -> Iterator[None]:
        """Check that a job which ends in the block gets its turn back, unless it has run and another tenant waits."""
        delivery, keys = worker.deliveries[slot], self.store.keys
        job, execute = delivery.job, self.store.connection.execute
        field = f"{job.tenant or ''}{ID_SEPARATOR}{job.priority}"
        reservation = json.loads(execute("HGET", keys.worker(worker.id), slot))
        before = execute("HGET", keys.run_times(job.queue), field)
        is_charged = reservation.get("share_by_time") and before and not job.is_migrated
        if not (is_charged and self.model.options[job.queue].share_by_time):
            yield
            return
        eligible = {
            tenant or None
            for queue, priority, tenant, _ in self.store.take_snapshot().loads
            if (queue, priority) == (job.queue, job.priority)
        }
        estimate, queue_mean = self._read_estimate(job)
        time_before = float(execute("HGET", keys.state(job.queue), f"time:{job.priority}") or 0)
        yield
        after = execute("HGET", keys.run_times(job.queue), field)
        if (
            after is None
        ):  # The call has set the virtual time back, which forgets the turns before it.
            assert (
                float(execute("HGET", keys.state(job.queue), f"time:{job.priority}"))
                < 2**52
                <= time_before
            )
            return
        refunded = min(float(before), float(reservation.get("previous_turn", 0)))
        is_free = float(after) == refunded
        if not self.model.may_keep_others_waiting(job):
            assert is_free, f"{job} has spent credit, although no other tenant waits"
        elif delivery.started_at and eligible - {job.tenant} and refunded < float(before):
            assert not is_free, f"{job} has spent no credit, although one of {eligible} waits"
        if delivery.started_at and reservation.get("stride"):
            run_time = max(1, self.model.now - delivery.reservation.tag.fetched_at_us // 1000)
            # A tenant's turn can equal the refunded one by chance.
            cases = {is_free, not self.model.may_keep_others_waiting(job)}
            expected = [estimate.add(run_time, queue_mean, is_free=case) for case in cases]
            actual, _ = self._read_estimate(job)
            assert actual in map(pytest.approx, expected), f"{job} leaves {actual}, not {expected}"

    def _read_estimate(self, job: Job) -> tuple[Estimate, float | None]:
        """Return the estimate for a job's tenant, and the mean run time of its queue."""
        tenant, key = job.tenant or "", self.store.keys.run_times(job.queue)
        fields = tenant, f"{tenant}{ID_SEPARATOR}outliers", ID_SEPARATOR
        mean, outliers, queue_mean = self.store.connection.execute("HMGET", key, *fields)
        return Estimate(mean and float(mean), int(outliers or 0)), queue_mean and float(queue_mean)

    def ack(self, worker: Worker, slot: int, *, has_succeeded: bool = False) -> None:
        started = worker.deliveries[slot].started_at is not None
        # A slot also discards revoked jobs, and those are not counted.
        is_counted_as_expired = not (started or has_succeeded) and slot % 2 == 0
        call = partial(
            self.store.ack,
            started=started,
            stats_entry=EXPIRY if is_counted_as_expired else SUCCESS * has_succeeded,
            discarded_as=None if started else RecordState.EXPIRED,
        )
        with self._check_credit(worker, slot):
            job = self.model.jobs.pop(self._settle(worker, slot, call).name)
        if has_succeeded or is_counted_as_expired:
            self._count_end(job)
        if has_succeeded:
            self.add_to_history(job)
        elif is_counted_as_expired:
            self.usage.add_expired_job(job.queue)
            self.add_to_history(job, "expired")
        elif job.cancel_reason or not started:
            self.add_to_history(job, "cancelled" if job.cancel_reason else "expired")

    def schedule(self, worker: Worker, slot: int, due_at: int, *, keep_position: bool) -> None:
        is_ordered = bool(worker.deliveries[slot].reservation.sequence_id)
        placement = Placement.KEEP_POSITION if keep_position else Placement.FRONT
        call = partial(self.store.schedule, due_at=due_at / 1000, placement=placement)
        job = self._settle(worker, slot, call)
        if keep_position and self.model.suspend(job, due_at + 1):
            self.model.requeue_front(job)
        elif is_ordered and keep_position:
            limit = LimitId("retry", job.queue, f"{job.priority}:{job.tenant or ''}")
            self.model.limits[limit].paused_until = due_at + 1  # The script rounds up.
            self.model.throttle(job, limit)
        else:
            self.model.schedule(job, due_at)
        if not keep_position:
            self._follow_scheduling(job)

    def _follow_scheduling(self, first: Job) -> None:
        """Note the jobs that the script has scheduled along with one, and check that a slot would have done so."""
        key = self.store.keys.scheduled(first.queue)
        for name, location in self.store.take_snapshot().messages:
            job = self.model.jobs.get(name)
            if job and location == key and job.state is State.QUEUED:
                assert (job.priority, job.tenant) == (first.priority, first.tenant) or (
                    job.is_migrated or first.is_migrated
                ), f"{job} was not behind {first}"
                assert job.eta > self.model.now, f"{job} is due"
                assert (job.claim, job.retried_in) == (None, None), f"{job} needs a slot"
                self.log("schedule along", job)
                self.model.schedule(job, job.eta)

    def retry(self, worker: Worker, slot: int, delay_ms: int) -> None:
        """Publish the retry of a running job, and ack the job."""
        delivery, eta = worker.deliveries[slot], self.model.now + delay_ms
        job = delivery.job
        assert (
            self.store.check_cancelled(delivery.reservation.tag, will_publish=True)
            is job.cancel_reason
        )
        if job.cancel_reason:
            self.ack(worker, slot)
            return
        retry = replace(job, name=f"{job.name}r", eta=eta, is_retry=True, crashes=0, acquired=set())
        retry.charged, retry.paid = {}, {}
        retry.retried_in = delivery.reservation.sequence_id
        self.publish(retry)
        if retry.retried_in:
            self.store.classify_retry(delivery.reservation.tag)
            retry.position = job.position
            retry.arrival = None
        self.ack(worker, slot)

    def fail_job(self, worker: Worker, slot: int) -> None:
        started = worker.deliveries[slot].started_at is not None
        call = partial(self.store.fail_job, reason="invalid", started=started)
        self._fail(self._settle(worker, slot, call), started=started)

    def _fail(self, job: Job, *, started: bool = True) -> None:
        """Keep a job as failed. A revoke prevents that only before the start."""
        if job.cancel_reason is CancelReason.CANCELLED or (job.cancel_reason and not started):
            self.end_as_cancelled(job)
            return
        job.state, self.unreported[job.name] = State.FAILED, 0
        job.permits = set()
        self.model.free_key(job)
        self.model.stop_sequence(job)
        self.usage.add_failure(job.queue, job.tenant)
        self._count_end(job)

    def _count_end(self, job: Job) -> None:
        """Note that the statistics count a job's end."""
        if job.lacks_tenant:
            self.usage.add_job_without_tenant(job.queue)

    def requeue(self, worker: Worker, slot: int, reason: RequeueReason) -> None:
        is_ordered = bool(worker.deliveries[slot].reservation.sequence_id)
        has_started = worker.deliveries[slot].started_at is not None
        call = partial(
            self.store.requeue,
            reason=reason,
            max_deliveries=self.max_deliveries,
            has_started=has_started,
        )
        job, crashed = self._settle(worker, slot, call), reason is RequeueReason.CRASHED
        job.crashes += crashed
        keeps_crashing = crashed and job.crashes > MAX_CRASHES_AT_FRONT
        is_acked = has_started and job.state is State.ACKED_EARLY
        if is_acked or (crashed and 0 < self.max_deliveries <= job.crashes):
            self._fail(job)
        elif not is_ordered and (reason is RequeueReason.REJECTED or keeps_crashing):
            listed = self._get_listed(job.queue, self.store.take_snapshot())
            self.model.reject(job, set() if job.name in listed else listed)
        else:
            self.model.requeue_front(job)
        self.end_cancelled_jobs()

    def _before_return(self) -> bool:
        """Note that the outbox is about to be emptied, unless the caller dies."""
        if not self.caller_dies and self.store.connection.execute("EXISTS", self.store.keys.outbox):
            self.store.take_snapshot()
            for job in self.model.select(State.OUTBOX):
                self.model.publish(job)
                job.position = job.arrival = None
        return not self.caller_dies

    def follow_outbox(self) -> None:
        """Note the jobs that a caller has left in the outbox. None may be one whose sequence could go on meanwhile."""
        for name, key in self.store.take_snapshot().messages:
            if (
                key == self.store.keys.outbox
                and (job := self.model.jobs[name]).state is State.QUEUED
            ):
                self.log("left in the outbox", job)
                assert job.is_migrated or not self.model.is_ordered(job), f"{job} can be overtaken"
                job.state = State.OUTBOX
        if self.model.select(State.OUTBOX):
            assert self.store.find_pending_work([], []).has_timers, "no sidecar would notice"

    # Sidecars

    def describe(self, worker: Worker) -> WorkerInfo:
        return WorkerInfo(
            worker.id,
            queues=tuple(self.model.options),
            consumer_priority=-worker.is_standby,
            is_candidate=worker.is_candidate,
            slots=worker.slots,
            lost_job_grace=LOST_JOB_GRACE_MS / 1000,
            may_be_silent=worker.has_default_lease,
            presence_channel=f"{worker.id}:1",
            history_size=self.history_size,
            heartbeat_interval=2.5,
        )

    def send_heartbeats(self) -> None:
        self.end_cancelled_jobs()
        options = self.model.options
        self._unweighted |= {queue for queue in options if not options[queue].weight_header}
        self.model.slots = sum(worker.slots for worker in self.workers if not worker.is_standby)
        for worker in self.workers:
            info = self.describe(worker)
            renew = self.random.random() < 0.3
            self.store.loses_next_reply = self.random.random() < 0.2
            reply = self.store.heartbeat(
                worker.id,
                info,
                options=options.values(),
                task_names=("task", PROMPT_TASK),
                prompt_tasks=(PROMPT_TASK,),
                renew_locks=renew,
            )
            has_lock = any(options[queue].single_active for queue in info.queues)
            assert reply.interval == (0.5 if has_lock else info.heartbeat_interval), "wrong pace"
            for queue in reply.queues_to_unblock:
                self.store.unblock_tenants(queue)
            held = {}
            for queue, lock in self.model.locks.items():
                if lock.owner == worker.id and options[queue].single_active:
                    held[queue] = lock.fencing_token
                    lock.renewed_at = self.model.now if renew else lock.renewed_at
                elif lock.owner == worker.id:
                    lock.owner = None
            assert reply.locks.held == held
            work = self.store.find_pending_work([QueueSpec(name) for name in options], [])
            assert work.has_unreported_jobs == bool(self.unreported), "wrong unreported jobs"
            assert not reply.problems

    def advance_clock(self, duration_ms: int) -> None:
        self.model.now += duration_ms
        self.store.now_us = self.model.now * 1000

    def wait(self, duration_ms: int) -> None:
        """Let time pass, and do the sidecars' periodic work."""
        self.advance_clock(duration_ms)
        self.send_heartbeats()
        delay_ms = self.store.promote_scheduled(self.model.options)
        assert not self.model.select(State.OUTBOX), "the sidecar has left jobs in the outbox"
        had_scheduled = bool(self.model.select(State.SCHEDULED))
        self.model.promote_scheduled()
        if had_scheduled:
            self.follow_kombu_lists(self.store.take_snapshot())
        for job in self.model.select(State.SCHEDULED):
            assert delay_ms is not None, f"{job} will not be promoted"
            assert self.model.now + delay_ms <= job.due_at + 1, f"{job} will be promoted late"
        due_times = [due_ms for _, _, due_ms in self._read_timers()]
        due_times += [job.due_at for job in self.model.select(State.SCHEDULED)]
        for worker in self.workers if delay_ms and due_times else ():
            plan_ms = self.store.promote_scheduled(self.model.options, worker.id)
            assert plan_ms is not None, f"{worker.id} would not stand in for the promoter"
            assert self.model.now + plan_ms <= min(due_times) + 251, f"{worker.id} plans too late"

    def reconcile(self) -> None:
        """Count running jobs toward new rules, and stop counting those that have exceeded a limit's duration."""
        self.store.reconcile_running()
        self.plans.read()
        self._read_permits()
        for delivery in (each for worker in self.workers for each in worker.deliveries.values()):
            job, run_time = delivery.job, self.model.now - (delivery.started_at or self.model.now)
            for limit in self.model.get_fetch_limits(job):
                if limit.queue and self.model.get_rule(limit):
                    job.acquired.add(limit)
            expired = [limit for limit in job.limits if 0 < limit.duration_ms <= run_time]
            job.acquired -= {LimitId.for_task(limit.name) for limit in expired}

    def _read_permits(self) -> None:
        """Check that a waiting job has lost only permits that another job lacks."""
        model, waiting = self.model, self.model.select(State.QUEUED)
        members = self.store.connection.execute("ZRANGE", self.store.keys.running, 0, -1)
        held = {tuple(each.decode(errors="replace").split("\0")[::2]) for each in members}
        for job in waiting:
            owner = job.throttled_by and job.throttled_by.encode()
            for limit in list(job.acquired):
                if (limit.encode(), owner) not in held:
                    assert any(other.throttled_by == limit for other in waiting), (
                        f"none wants {limit}"
                    )
                    assert model.get_room(limit) <= 0, f"{limit} has room"
                    job.acquired.remove(limit)

    def stop(self, worker: Worker, *, crashed: bool = False, lease_expires: bool = False) -> None:
        """Unregister a worker. If its lease expires, no sidecar knows which of its jobs had started."""
        self.log("stop", worker.id, f"{crashed=} {lease_expires=}")
        assert not self.store.unregister(worker.id, only_if_stale=True), "a valid lease was ended"
        deliveries = list(worker.deliveries.values())
        started: dict[DeliveryTag, JobStage] = {
            each.reservation.tag: JobStage.STARTED
            for each in deliveries
            if each.started_at or lease_expires
        }
        grace_ms = LOST_JOB_GRACE_MS
        if lease_expires:
            self.advance_clock(LEASE_MS)
            if self.model.now % 2:  # Otherwise it was killed.
                grace_ms -= self._be_silent(worker)
        recovered = self.store.unregister(
            worker.id,
            only_if_stale=lease_expires,
            max_deliveries=self.max_deliveries if crashed else None,
            stages=None if lease_expires else started,
        )
        detached = [each for each in deliveries if lease_expires and self._must_wait(worker, each)]
        for delivery in reversed(deliveries):
            job, has_started = delivery.job, delivery.reservation.tag in started
            self.model.release(job, started=has_started)
            delivery.has_crashed = crashed and has_started
            delivery.is_blamed = delivery.has_crashed and (
                len(started) == 1 or delivery.is_isolated
            )
            if delivery in detached:
                delivery.had_key = job in self.model.get_holders().values()
                job.permits = set()
                self.model.free_key(job)
                self.model.stop_sequence(job)
                job.was_ordered = job.stops_sequence
            else:
                self._recover(delivery, is_taken_over=lease_expires)
        self.end_cancelled_jobs()
        states = Counter(delivery.job.state for delivery in deliveries)
        assert recovered == (states[State.QUEUED], states[State.FAILED]), "wrong recovery of jobs"
        for lock in self.model.locks.values():
            lock.owner = None if lock.owner == worker.id else lock.owner
        if detached:
            self._end_grace_period(worker, detached, grace_ms)
        assert self.store.unregister(worker.id) is None
        if not self.store.connection.execute("EXISTS", self.store.keys.workers):
            self._asleep.clear()  # Nobody is left to wake, and a new worker begins with a fetch.
        # The replacement registers with the next heartbeats.
        replacement = Worker(
            f"w{next(self.numbers)}",
            worker.strategy,
            worker.is_standby,
            worker.priority_across_queues,
            ranks=worker.ranks,
        )
        self.workers[self.workers.index(worker)] = replacement

    def _must_wait(self, worker: Worker, delivery: Delivery) -> bool:
        """Return whether a job stays with a worker whose lease has expired, for the grace period."""
        job = delivery.job
        has_key = job in self.model.get_holders().values()
        may_be_running = not (has_key and job.claim and job.claim.mode != "end")
        return job.state is State.ACKED_EARLY or (
            worker.has_default_lease and may_be_running and not job.was_ordered
        )

    def _recover(self, delivery: Delivery, *, is_taken_over: bool) -> None:
        """Fail or requeue a job of a worker that has stopped or died."""
        job = delivery.job
        job.crashes += delivery.has_crashed
        # Only a job's own worker knows that it has not started, although its fetch has acked it.
        may_have_started = is_taken_over or delivery.started_at
        if (job.state is State.ACKED_EARLY and may_have_started) or (
            delivery.is_blamed and 0 < self.max_deliveries <= job.crashes
        ):
            self._fail(job)
        else:
            self.model.requeue_front(job)
            self.take_key_back(delivery)
            delivery.was_taken_over = is_taken_over

    def take_key_back(self, delivery: Delivery) -> None:
        """Give a detached job that waits again the key that it has held."""
        job = delivery.job
        if delivery.had_key and job.claim and not job.cancel_reason:
            self.model.get_holders().setdefault(job.claim.key, job)

    def _be_silent(self, worker: Worker) -> int:
        """Keep the connection of a worker without a lease open for a while. Return the milliseconds of its silence."""

        def is_stale() -> bool:
            stale = self.store.heartbeat("watcher", WorkerInfo("watcher", lease=0)).stale_workers
            self.store.unregister("watcher")
            return worker.id in stale

        channel, silence_ms = self.describe(worker).presence_channel, 0
        with closing(PresenceSubscription(self.store.connection.connector, channel, 20)):
            is_silent = worker.deliveries and self.store.run_script("is_subscribed", channel)
            assert is_stale() != bool(is_silent), "only a worker with jobs is awaited"
            if is_silent:
                self.advance_clock(silence_ms := LOST_JOB_GRACE_MS // 2)
                assert not is_stale(), "the silence was cut short"
        wait_until(is_stale, "Redis has seen the connection close")
        return silence_ms

    def _end_grace_period(self, worker: Worker, detached: list[Delivery], grace_ms: int) -> None:
        """Let a missing worker settle some jobs in time. The others are requeued, or kept as failed."""
        self.advance_clock(grace_ms - 1)
        assert not self.store.unregister(worker.id, only_if_stale=True), "the grace was cut short"
        late = [each for each in detached if self.random.random() < 0.5]
        for delivery in late:
            job, tag = delivery.job, delivery.reservation.tag
            self.log("settle detached", job)
            if delivery.started_at:
                assert self.send(partial(self.store.ack, tag, stats_entry=SUCCESS))
                self.add_to_history(job)
                self._count_end(job)
                del self.model.jobs[job.name]
            else:
                assert self.send(partial(self.store.requeue, tag, RequeueReason.NOT_STARTED))
                self.model.requeue_front(job)
                self.take_key_back(delivery)
        self.advance_clock(1)
        limit = self.max_deliveries if any(each.has_crashed for each in detached) else None
        recovered = self.store.unregister(worker.id, only_if_stale=True, max_deliveries=limit)
        lost = [each for each in detached if each not in late]
        for delivery in reversed(lost):
            self._recover(delivery, is_taken_over=True)
        self.end_cancelled_jobs()
        states = Counter(delivery.job.state for delivery in lost)
        assert recovered == (states[State.QUEUED], states[State.FAILED]), "wrong end of the grace"

    # Invariants

    def check(self) -> None:
        """Check that each message is in exactly one place, the right one, and that counts and wakeups are right."""
        self.end_cancelled_jobs()
        snapshot, jobs = self.store.take_snapshot(), self.model.jobs
        snapshot = self._check_history(snapshot)
        found, expected = Counter(name for name, _ in snapshot.messages), Counter(jobs.keys())
        assert found == expected, f"lost {list(expected - found)}, surplus {list(found - expected)}"
        for name, key in snapshot.messages:
            self._check_location(jobs[name], key)
        self.follow_kombu_lists(snapshot)
        running = Counter(
            (limit._replace(queue=None) if limit.scope == "overall" else limit).encode()
            for job in jobs.values()
            for limit in job.acquired
        )
        assert snapshot.running == dict(running), f"running {snapshot.running}, not {running}"
        holders = {key: job.id for key, job in self.model.get_holders().items()}
        assert snapshot.holders == holders, (
            f"the keys are held by {snapshot.holders}, not {holders}"
        )
        self._read_default_rules(snapshot)
        self.read_head_starts()
        self.plans.check(snapshot)
        self._check_wakeups(snapshot)
        self._check_loads(snapshot)
        self._check_backlog(snapshot)

    def _check_history(self, snapshot: Snapshot) -> Snapshot:
        """Check that each queue keeps each tenant's newest jobs that have not failed. Return what else there is."""
        messages = snapshot.messages
        for queue in self.model.options:
            key = self.store.keys.job_set(queue, RecordState.SUCCEEDED)
            kept = [(name, at.rpartition(" ")[2]) for name, at in messages if at.startswith(key)]
            ended = self.model.history[queue]
            assert len(kept) == min(len(ended), self.history_size), (
                f"{queue} keeps {kept} of {ended}"
            )
            assert set(kept) <= set(ended), f"{queue} keeps {kept} of {ended}"
            # A cancelled job joins when it is reported, but is dated back to its end.
            dated = [job for job in reversed(ended) if job[1] != "cancelled"]
            for tenant in set(self.history_tenants.values()):
                expected = [job for job in dated if self.history_tenants[job[0]] == tenant]
                newest = [job for job in reversed(kept) if job in expected]
                assert newest == expected[: len(newest)], f"{queue} keeps {kept} of {ended}"
            messages = [message for message in messages if not message[1].startswith(key)]
        return snapshot._replace(messages=messages)

    def follow_kombu_lists(self, snapshot: Snapshot) -> None:
        """Note what a return to Kombu's list does to a job that is debounced, or has paid a cost."""
        for name, key in snapshot.messages:
            if not key.startswith(self.store.keys.root) and key not in ("reserved", "acked"):
                self.model.jobs[name].paid = {}
        for job in self.model.get_holders().values():
            is_debounced = job.claim and job.claim.mode == "debounce"
            if is_debounced and job.name in self._get_listed(job.queue, snapshot):
                self.model.free_key(job)

    def _check_backlog(self, snapshot: Snapshot) -> None:
        """Check the counts of one queue, and of one of its tenants. Both take turns, to keep the test fast."""
        queue, tenant = next(self._backlogs)
        queued, scheduled = [], []
        unread = 0  # The jobs that were set aside without their tenant.
        maybe_read = 0  # Those of them that earlier options may have found to have none.
        for name, key in snapshot.messages:
            job = self.model.jobs[name]
            if job.queue == queue and job.state is State.SCHEDULED:
                scheduled.append(job.tenant)
                unread += job.tenant is None
                maybe_read += job.tenant is None and job.is_migrated
            elif job.queue == queue and job.state is State.QUEUED:
                subqueue = parse_subqueue_key(key)
                queued.append(subqueue[2].tenant if subqueue else job.tenant_header)
                unread += bool(subqueue) and queued[-1] is None
        count = partial(self.store.count_backlog, queue, PRIORITIES, header="fair_key")
        assert count(None) == (len(queued), len(scheduled), 0), f"wrong backlog of {queue}"
        unread *= not self.model.options[queue].tenant_header
        expected = [
            (queued.count(tenant), scheduled.count(tenant), unread - read)
            for read in range(maybe_read + 1)
        ]
        assert count(tenant) in expected, f"{tenant} in {queue} has {count(tenant)}, not {expected}"

    def _check_loads(self, snapshot: Snapshot) -> None:
        """Check that each eligible tenant is listed once, with the number of its running jobs."""
        busy = [tuple(each[:3]) for each in snapshot.loads if each[3] == "busy"]
        entries = [tuple(each[:3]) for each in snapshot.loads if each[3] not in (0, "busy")]
        assert sorted(busy) == sorted(entries), f"the index and the loads differ: {snapshot.loads}"
        for queue, _, tenant, count in snapshot.loads:
            assert count in ("busy", self.model.count_running(queue, tenant)), f"{snapshot.loads}"

    def _check_wakeups(self, snapshot: Snapshot) -> None:
        """After a fetch has left no job behind, require a wakeup as soon as one may run. A lock is polled."""
        worker, self._idle_worker = self._idle_worker, None
        passed_on, self._passed_on = self._passed_on, set()
        if snapshot.markers:  # Idle workers pop them.
            self.store.connection.execute("DEL", *snapshot.markers)
        for queue in self.model.options:
            markers = dict(snapshot.markers).get(self.store.keys.marker(queue), ())
            listed = self._get_listed(queue, snapshot)
            if queue in passed_on:
                assert markers, f"the fetch has not passed the marker of {queue} on"
                self._asleep[queue] = set()
            if "job" in markers or listed != self._asleep.get(queue):
                self._asleep.pop(queue, None)
            else:
                assert not self.model.get_runnable(queue), f"the workers of {queue} were not woken"
            if worker and not worker.is_candidate and self.model.options[queue].single_active:
                continue  # Its fetch says nothing about this queue.
            if "job" in markers and self.model.get_runnable(queue):
                continue  # The fetch has passed a job that it then unblocked, and has woken a worker for it.
            if worker and self.model.locks[queue].owner in (None, worker.id):
                self._asleep[queue] = listed

    def _check_location(self, job: Job, key: str) -> None:
        keys = self.store.keys
        if job.state is not State.QUEUED:
            expected = {
                State.SCHEDULED: keys.scheduled(job.queue),
                State.RESERVED: "reserved",
                State.ACKED_EARLY: "acked",
                State.FAILED: keys.failed(job.queue),
                State.CANCELLED: keys.unreported(job.queue),
                State.OUTBOX: keys.outbox,
            }
            assert key == expected[job.state], f"{job} is in {key!r}, but {job.state}"
            return
        subqueue: tuple[str | None, LimitId | None] = (self.model.get_tenant(job), None)
        if key != keys.kombu_list(job.queue, job.priority):
            queue, priority, subqueue = parse_subqueue_key(key) or (None, None, subqueue)
            assert (queue, priority) == (job.queue, job.priority), f"{job} is in {key!r}"
        if job.is_migrated:
            job.tenant = subqueue[0]
        assert subqueue == (job.tenant, job.throttled_by), f"{job} is in {key!r}"

    def _read_default_rules(self, snapshot: Snapshot) -> None:
        """Note which task limits Redis knows. Without the rule, a throttled job may be fetched, but not started."""
        for task_limit in {limit for job in self.model.jobs.values() for limit in job.limits}:
            limit = LimitId.for_task(task_limit.name)
            workers = snapshot.rule_workers.get(self.store.keys.limit(limit))
            self.model.limits[limit].default = scale_rule(task_limit, workers) if workers else None

    def _get_listed(self, queue: str, snapshot: Snapshot) -> set[str]:
        """Return the jobs in Kombu's lists, whose change wakes the worker that watches a queue."""
        lists = self.store.keys.kombu_lists([QueueSpec(queue, PRIORITIES)])
        return {name for name, key in snapshot.messages if key in lists}
