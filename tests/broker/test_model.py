"""Whatever happens, a message is in exactly one place or acknowledged, and is fetched only when it may run.

Hypothesis makes up what happens: calls that are lost, come late or twice, workers that leave and die. The model says
what is right then. To try for longer: MODEL_EXAMPLES=5000 pytest tests/broker/test_model.py
"""

from __future__ import annotations

import itertools
import json
import os
from collections import Counter, defaultdict
from functools import partial
from typing import Any

import pytest
from hypothesis import HealthCheck, Phase, settings
from hypothesis import strategies as st
from hypothesis.stateful import (
    RuleBasedStateMachine,
    invariant,
    precondition,
    rule,
    run_state_machine_as_test,
)
from redis.exceptions import ResponseError

from celery_strategies.broker.models import (
    DeliveryTag,
    LimitId,
    QueueOptions,
    QueueSpec,
    Reservation,
    SubqueueId,
    TaskLimit,
)
from celery_strategies.settings import STRATEGIES, LimitRule
from tests.broker.fleet import FAIR, KEYS, SETTLEMENTS, Fleet, build_message, get_name
from tests.broker.model import Job, Model
from tests.support.waiting import wait_until

EXAMPLES = int(os.environ.get("MODEL_EXAMPLES", "0"))
QUEUES = ("plain", "fair", "single")
TENANTS = ("", "a", "b", "c")
WORKERS, SLOTS = ("w1", "w2"), (0, 1, 2)
LIMITS = {
    "one": TaskLimit("one", LimitRule(1)),
    "two": TaskLimit("two", LimitRule(2)),
    "rate": TaskLimit("rate", LimitRule(interval_ms=1)),
}
TASKS = ((), (), ("one",), ("two",), ("two", "one"), ("one", "two"), ("rate",))
#: Queues, and tenants in one, that may have a limit or a pause.
CAPPED = (*((queue, "") for queue in QUEUES), *(("fair", tenant) for tenant in TENANTS[1:]))
#: Keys that stay when there is nothing to do and no worker, each for itself: queue options, and a
#: small hash and a number for each. All others end by themselves.
STAYING = {
    "strategies:queues",
    *(f"strategies:{{{queue}}}:{what}" for queue in QUEUES for what in ("state", "wakeup")),
}
STAYING_FIELDS = {"size", *(f"time:{priority}" for priority in range(10))}


class Machine(RuleBasedStateMachine):
    fleet: Fleet

    def __init__(self) -> None:
        super().__init__()
        self.store, self.client = self.fleet.store, self.fleet.client
        self.client.flushall()
        self.store.set_queue_options("fair", FAIR)
        self.store.set_queue_options("single", QueueOptions(single_active=True))
        self.model = Model(
            with_tenants=frozenset({"fair"}),
            single=frozenset({"single"}),
            concurrency={"one": 1, "two": 2, "rate": 99},
        )
        self.numbers, self.calls = itertools.count(1), itertools.count(1)
        self.jobs: dict[str, Job] = {}
        #: The ids of the workers, which are new at every start, and where they are in their rounds.
        self.ids = {worker: worker for worker in WORKERS}
        self.turns = dict.fromkeys(WORKERS, 0)
        #: What each slot knows of: the tag that its next fetch acknowledges.
        self.tags: dict[tuple[str, int], DeliveryTag] = {}
        #: The calls of living slots: arguments, the newest last.
        self.sent: dict[tuple[str, int], list[partial[Reservation | None]]] = defaultdict(list)
        for worker in WORKERS:
            self.fleet.heartbeat(worker)

    def call(self, at: tuple[str, int], strategy: str) -> Any:
        worker, slot = at
        queues = [QueueSpec(queue, (0, 3)) for queue in QUEUES]
        options = {"ack": self.tags.get(at), "sequence": next(self.calls)}
        self.sent[at].append(
            partial(self.store.fetch, self.ids[worker], slot, queues, strategy, **options)
        )
        return self.sent[at][-1]()

    def forget(self, at: tuple[str, int]) -> None:
        self.tags.pop(at, None)
        self.model.held.pop(at, None)

    # What may happen

    @rule(
        queue=st.sampled_from(QUEUES),
        tenant=st.sampled_from(TENANTS),
        priority=st.sampled_from([0, 3]),
        limits=st.sampled_from(TASKS),
        count=st.integers(1, 4),
    )
    def publish(
        self, queue: str, tenant: str, priority: int, limits: tuple[str, ...], count: int
    ) -> None:
        for _ in range(count):
            job = Job(f"j{next(self.numbers)}", queue, priority, tenant, limits)
            self.jobs[job.name] = job
            self.model.publish(job)
            self.client.lpush(
                KEYS.kombu_list(queue, priority), build_message(job.name, tenant or None)
            )

    @rule(
        worker=st.sampled_from(WORKERS),
        slot=st.sampled_from(SLOTS),
        strategy=st.sampled_from(STRATEGIES),
        lost=st.sampled_from([0, 0, 0, 1, 2]),
    )
    def fetch(self, worker: str, slot: int, strategy: str, lost: int = 0) -> None:
        """A slot has done its job and fetches the next one; the reply comes only after so many are lost."""
        at = worker, slot
        for _ in range(lost):
            self.call(at, strategy)
        found = self.call(at, strategy)
        self.forget(at)
        order = self.model.order(strategy, QUEUES, self.turns[worker])
        expected = self.model.next_jobs(worker, order)
        job = self.jobs[get_name(found.message)] if found else None
        assert job in expected, f"{job} instead of one of {expected}"
        if job:
            self.model.fetch(worker, slot, job)
            self.tags[at] = found.tag
            self.turns[worker] = QUEUES.index(job.queue) + 1
            assert ([found.throttled_by.name] if found.throttled_by else []) == self.model.held[
                at
            ].acquired, job
            self.acquire(at)

    def acquire(self, at: tuple[str, int], is_repeated: bool = False) -> None:
        """Acquire the limits of a job."""
        held = self.model.held[at]
        limits = [LIMITS[name] for name in held.job.limits]
        if not limits:
            return
        new = [name for name in held.job.limits if name not in held.acquired]
        has_capacity = all(self.model.has_capacity(name) for name in new)
        if self.store.acquire_limits(self.tags[at], limits):
            assert has_capacity
            held.acquired += new
            return
        assert new, "it had acquired them all"
        self.forget(at)
        tenant = self.model.home(held.job).tenant
        [limit] = [
            name
            for name in new
            if held.job.name in self.names_in(SubqueueId(tenant, LimitId.for_task(name)), held.job)
        ]
        subqueue = self.model.home(held.job)._replace(limit=limit)
        self.model.subqueues[subqueue].append(held.job)

    def names_in(self, subqueue: SubqueueId, job: Job) -> list[str]:
        key = self.store.keys.jobs(job.queue, job.priority, subqueue)
        return [get_name(raw.encode()) for raw in self.client.lrange(key, 0, -1)]

    @precondition(lambda self: self.tags)
    @rule(data=st.data())
    def acquire_again(self, data: st.DataObject) -> None:
        """The reply was lost, so the slot asks again."""
        at = data.draw(st.sampled_from(sorted(self.tags)))
        if not self.model.held[at].is_acknowledged:
            self.acquire(at)

    @precondition(lambda self: any(len(calls) > 1 for calls in self.sent.values()))
    @rule(data=st.data())
    def call_late(self, data: st.DataObject) -> None:
        """A connection that broke delivers a call after a newer one."""
        late = [call for calls in self.sent.values() for call in calls[-4:-1]]
        with pytest.raises(ResponseError, match="LATE"):
            late[data.draw(st.integers(0, len(late) - 1))]()

    @precondition(lambda self: self.tags)
    @rule(data=st.data())
    def ack_early(self, data: st.DataObject) -> None:
        at = data.draw(st.sampled_from(sorted(self.tags)))
        self.store.ack_early(self.tags[at])
        self.store.connection.execute("PING")
        self.model.held[at].is_acknowledged = True

    @precondition(lambda self: self.tags)
    @rule(
        data=st.data(),
        where=st.sampled_from(list(SETTLEMENTS)),
        is_repeated=st.booleans(),
    )
    def settle(
        self,
        data: st.DataObject,
        where: str,
        is_repeated: bool,
    ) -> None:
        at = data.draw(st.sampled_from(sorted(self.tags)))
        assert SETTLEMENTS[where](self.store, self.tags[at])
        assert not is_repeated or not SETTLEMENTS[where](self.store, self.tags[at])
        held = self.model.held[at]
        self.forget(at)
        if held.is_acknowledged or where == "ack":
            pass
        elif where == "not started" or (
            where in ("rejected", "crashed") and held.job.queue == "single"
        ):
            self.model.requeue_front(held)  # Where there is one consumer, order goes first.
        elif where == "schedule":
            self.model.scheduled.append(held.job)
        elif where == "dead letter":
            self.model.dead.append(held.job)
        else:
            self.model.publish(held.job)

    @rule(worker=st.sampled_from(WORKERS), slot=st.sampled_from(SLOTS), is_fetching=st.booleans())
    def die(self, worker: str, slot: int, is_fetching: bool) -> None:
        """A worker ends, perhaps before the reply to a fetch of its has come; it starts again."""
        at = worker, slot
        if is_fetching:
            found = self.call(at, "priority")
            self.forget(at)
            if found:
                self.model.fetch(worker, slot, self.jobs[get_name(found.message)])
        returned, dead = self.store.unregister(self.ids[worker], max_deliveries=0)
        assert returned == sum(
            at[0] == worker and not held.is_acknowledged for at, held in self.model.held.items()
        )
        assert dead == 0
        assert self.store.unregister(self.ids[worker], max_deliveries=0) is None
        self.model.end_worker(worker)
        for other in [at for at in self.tags if at[0] == worker]:
            del self.tags[other]
        for other in [at for at in self.sent if at[0] == worker]:
            del self.sent[other]
        self.model.leader = {
            queue: leader for queue, leader in self.model.leader.items() if leader != worker
        }
        self.turns[worker] = 0
        self.ids[worker] = f"{worker}-{next(self.numbers)}"
        self.fleet.heartbeat(self.ids[worker], queues=QUEUES)

    @rule(at=st.sampled_from(CAPPED), cap=st.sampled_from([0, 1, 2, None]))
    def cap(self, at: tuple[str, str], cap: int | None) -> None:
        queue, tenant = at
        self.store.override_limit(
            LimitId.for_selection(queue, tenant or None), None if cap is None else LimitRule(cap)
        )
        self.model.set_cap(queue, tenant, cap)

    @rule(at=st.sampled_from(CAPPED), is_paused=st.booleans())
    def pause(self, at: tuple[str, str], is_paused: bool) -> None:
        if is_paused:
            self.store.pause(at[0], at[1] or None, 9_999_999_999_999)
        else:
            self.store.resume(at[0], at[1] or None)
        (self.model.paused.add if is_paused else self.model.paused.discard)(at)

    @rule(limit=st.sampled_from(["one", "two"]), concurrency=st.sampled_from([0, 1, 3, None]))
    def change_limit(self, limit: str, concurrency: int | None) -> None:
        """An operator overrides a task limit, or clears the override."""
        override = None if concurrency is None else LimitRule(concurrency)
        self.store.override_limit(LimitId.for_task(limit), override)
        self.store.set_default_limit(LimitId.for_task(limit), LIMITS[limit].rule)
        self.model.concurrency[limit] = (override or LIMITS[limit].rule).concurrency

    @rule(queue=st.sampled_from(QUEUES))
    def purge(self, queue: str) -> None:
        assert self.store.purge(queue, batch_size=3) == self.model.purge(queue)

    @rule(tenant=st.sampled_from(TENANTS))
    def purge_tenant(self, tenant: str) -> None:
        self.classify(200)
        subqueues = [SubqueueId(tenant, limit) for limit in (None, *map(LimitId.for_task, LIMITS))]
        assert self.store.purge_subqueues("fair", subqueues) == self.model.purge("fair", tenant)

    @rule()
    def promote_scheduled(self) -> None:
        """The time of all scheduled messages has come."""
        for queue in QUEUES:
            key = self.store.keys.scheduled(queue)
            for number, member in enumerate(self.client.zrange(key, 0, -1)):
                self.client.zadd(key, {member: number})
        self.store.promote_scheduled(QUEUES)
        self.model.promote_scheduled()

    @rule(tenant=st.sampled_from(TENANTS), weight=st.sampled_from([1, 3, 0.5, None]))
    def weigh(self, tenant: str, weight: float | None) -> None:
        self.store.set_weight("fair", tenant, weight)

    @rule()
    def classify(self, batch_size: int = 2) -> None:
        self.store.classify("w1", QueueSpec("fair", (0, 3)), batch_size)

    @rule()
    def lose_the_counts(self) -> None:
        """The running counts are deleted from outside, and then reconciled."""
        self.client.delete("strategies:running")
        wait_until(lambda: not self.client.exists("strategies:reconciled"))
        self.store.reconcile_running(1)

    # What always holds

    @invariant()
    def each_message_is_in_one_place(self) -> None:
        found: Counter[str] = Counter()
        for key in self.client.scan_iter(count=1000, _type="list"):
            found.update(get_name(raw.encode()) for raw in self.client.lrange(key, 0, -1))
        for queue in QUEUES:
            found.update(task["headers"]["id"] for task in self.store.get_scheduled(queue))
            letters = self.client.xrange(self.store.keys.dead(queue))
            found.update(get_name(fields["message"].encode()) for _, fields in letters)
        held = {
            tag: json.loads(record)[0]["headers"]["id"]
            for tag, record in self.client.hgetall("unacked").items()
        }
        found.update(held[tag] for tag in self.client.zrange("unacked_index", 0, -1))
        assert held.keys() == {tag.encode() for tag in self.tags.values()}

        model = self.model
        expected = [job for jobs in model.subqueues.values() for job in jobs]
        expected += [*model.scheduled, *model.dead]
        expected += [one.job for one in model.held.values() if not one.is_acknowledged]
        assert found == Counter(job.name for job in expected)
        for queue in QUEUES:
            scheduled = sum(job.queue == queue for job in model.scheduled)
            assert (
                self.store.get_backlog(QueueSpec(queue, (0, 3))) == model.length(queue) + scheduled
            )

    @invariant()
    def counts_are_right(self) -> None:
        counts: Counter[str] = Counter()
        for held in self.model.held.values():
            counts.update(LimitId.for_task(name).encode() for name in held.acquired)
            counts.update(
                LimitId.for_selection(queue, tenant or None).encode() for queue, tenant in held.caps
            )
        found = {
            field: int(count) for field, count in self.client.hgetall("strategies:running").items()
        }
        assert found == dict(counts)

    def teardown(self) -> None:
        """In the end everything runs that is alive, and nothing stays behind."""
        for at in CAPPED:
            self.cap(at, None)
            self.pause(at, False)
        for limit in ("one", "two"):
            self.change_limit(limit, None)
        for tenant in TENANTS:
            self.weigh(tenant, None)
        self.promote_scheduled()

        def run_all() -> bool:
            self.store.promote_scheduled(QUEUES)
            for worker, slot in itertools.product(WORKERS, SLOTS):
                self.fetch(worker, slot, "priority")
            return not any(self.model.subqueues.values()) and not self.model.held

        wait_until(run_all, f"all jobs have run; there are {self.model}", timeout=5, interval=0)
        self.store.unregister("worker")
        for name in self.ids.values():
            self.store.unregister(name)
        self.store.promote_scheduled(QUEUES)
        ours = self.client.keys("*")
        left = {key for key in ours if self.client.ttl(key) < 0 and not key.endswith(":dead")}
        assert left <= STAYING, left
        for queue in QUEUES:
            fields = self.client.hkeys(self.store.keys.state(queue))
            assert queue == "single" or set(fields) <= STAYING_FIELDS, fields


@pytest.mark.medium
@pytest.mark.timeout(0 if EXAMPLES else 120)
def test_queues_do_what_their_model_says(fleet: Fleet) -> None:
    Machine.fleet = fleet
    run_state_machine_as_test(
        Machine,
        settings=settings(
            max_examples=EXAMPLES or 80,
            stateful_step_count=40,
            deadline=None,
            database=None,
            suppress_health_check=list(HealthCheck),
            # To find the shortest way to a failure takes minutes.
            phases=[Phase.generate, Phase.shrink] if EXAMPLES else [Phase.generate],
        ),
    )
