"""G5: a job for which no other tenant waits costs its tenant nothing, and the wait of any tenant has a bound."""

from __future__ import annotations

import heapq
import itertools
from collections import Counter
from collections.abc import Callable
from dataclasses import replace
from random import Random

import pytest

from celery_strategies.broker.constants import CREDIT_JOBS, CREDIT_PER_FREE_JOB
from celery_strategies.broker.models import INDEFINITELY, LimitId, TaskLimit, WorkerInfo
from celery_strategies.broker.models.ids import Target
from celery_strategies.settings import LimitRule
from tests.broker.fleet import FAIR, Fleet, Slot
from tests.broker.test_order import CRM, HOUR_MS, occupy_crm
from tests.support.clock import Clock

BY_TIME = replace(FAIR, share_by_time=True)
#: Four tenants, whose names begin with the letters w to z.
FAN_OUT = "w*20 x*20 y*20 z*20"
#: After this many free jobs, every tenant has all its credit again.
FREE_JOBS_TO_RECOVER = round(CREDIT_JOBS / CREDIT_PER_FREE_JOB)


class Worker:
    """Slots that run jobs of one second. They classify no job while they are busy."""

    def __init__(self, fleet: Fleet, clock: Clock, slots: int) -> None:
        self.fleet, self.clock = fleet, clock
        self.slots = [fleet.slot() for _ in range(slots)]
        fleet.store.set_queue_options("jobs", BY_TIME)

    def run(self, seconds: int = 1) -> str:
        """Let each slot fetch once a second. Return the first letters of the jobs' tenants."""
        starts = ""
        for _ in range(seconds):
            starts += "".join((slot.fetch() or "")[:1] for slot in self.slots)
            self.clock.advance(1)
            self.clock.align()
        return starts

    def drain(self) -> None:
        while self.run():
            pass

    def count_jobs_ahead(self, tenant: str) -> int:
        """Publish a fan-out and then one job of a tenant. Return how many jobs start before that one."""
        self.fleet.publish(f"{FAN_OUT} {tenant}*1")
        return self.run(80 // len(self.slots) + 1).index(tenant)


def run_single_jobs(worker: Worker, tenant: str, count: int = 30) -> None:
    for _ in range(count):
        worker.fleet.publish(f"{tenant}*1")
        worker.drain()


def run_bursts(worker: Worker, tenant: str) -> None:
    for _ in range(10):
        worker.fleet.publish(f"{tenant}*{len(worker.slots)}")
        worker.drain()


def run_a_backlog(worker: Worker, tenant: str) -> None:
    worker.fleet.publish(f"{tenant}*60")
    worker.drain()


def run_a_chain(worker: Worker, tenant: str) -> None:
    """Each job publishes the next, which is still in Kombu's list when the job ends."""
    for _ in range(30):
        worker.fleet.publish(f"{tenant}*1")
        worker.slots[0].fetch()
        worker.clock.advance(1)
    worker.drain()


def schedule_jobs(worker: Worker, tenant: str) -> None:
    for _ in range(300):
        worker.fleet.publish(f"{tenant}*1")
        worker.slots[0].fetch()
        worker.slots[0].schedule(HOUR_MS)


def throttle_jobs(worker: Worker, tenant: str) -> None:
    occupy_crm(worker.fleet)
    for _ in range(30):
        worker.fleet.publish(f"{tenant}*1")
        assert worker.slots[0].start(CRM) is None
    run_single_jobs(worker, tenant)


def run_beside_a_paused_tenant(worker: Worker, tenant: str) -> None:
    worker.fleet.store.pause(Target(queue="jobs", tenant="paused").pause_id, INDEFINITELY)
    worker.fleet.publish("paused*5")
    run_single_jobs(worker, tenant)


def run_beside_a_tenant_at_its_limit(worker: Worker, tenant: str) -> None:
    worker.fleet.store.override_limit(LimitId.for_tenant("jobs", "limited"), LimitRule(1))
    worker.fleet.publish("limited*5")
    assert worker.fleet.fetch(2) == "limited1 ."
    run_single_jobs(worker, tenant)


@pytest.mark.parametrize(
    "tenant", ["a", pytest.param("-", marks=pytest.mark.slow)], ids=["tenant", "no tenant"]
)
@pytest.mark.parametrize("slots", [pytest.param(1, marks=pytest.mark.slow), 4])
@pytest.mark.parametrize(
    "activity",
    [
        run_single_jobs,
        run_bursts,
        run_a_backlog,
        run_a_chain,
        schedule_jobs,
        throttle_jobs,
        run_beside_a_paused_tenant,
        run_beside_a_tenant_at_its_limit,
    ],
    ids=lambda activity: activity.__name__,
)
def test_a_tenant_that_has_used_idle_slots_starts_after_one_round_of_a_fan_out(
    fleet, clock, activity: Callable[[Worker, str], None], slots, tenant
):
    worker = Worker(fleet, clock, slots)
    run_single_jobs(worker, "other", 1)
    activity(worker, tenant)
    assert worker.count_jobs_ahead(tenant) <= 4


def test_free_jobs_that_take_longer_than_expected_spend_no_credit(fleet, clock):
    worker = Worker(fleet, clock, slots=1)
    run_single_jobs(worker, "a")
    for seconds in [5, *[1] * 15]:
        fleet.publish("a*1")
        worker.run()
        clock.advance(seconds - 1)
        worker.drain()
    assert worker.count_jobs_ahead("a") <= 4


@pytest.mark.parametrize("change", ["longer jobs", "lower weight"])
def test_a_tenant_keeps_all_its_credit_when_the_average_job_grows(fleet, clock, change):
    worker = Worker(fleet, clock, slots=1)
    run_single_jobs(worker, "a", 2 * FREE_JOBS_TO_RECOVER)
    fleet.publish("other*1" if change == "longer jobs" else "other*1:0.02")
    worker.run()
    clock.advance(50 if change == "longer jobs" else 0)
    worker.drain()
    assert worker.count_jobs_ahead("a") <= 4


def test_a_backlog_that_has_had_the_queue_to_itself_takes_turns_with_a_fan_out(fleet, clock):
    worker = Worker(fleet, clock, slots=1)
    fleet.publish("a*60")
    worker.run(30)
    fleet.publish(FAN_OUT)
    assert Counter(worker.run(24)) == {"a": 4, "w": 5, "x": 5, "y": 5, "z": 5}


@pytest.mark.parametrize("arrivals", ["b*20", "a*1 b*20", "b*20 a*1"])
def test_a_job_is_charged_if_another_tenant_has_arrived_while_it_ran(fleet, clock, arrivals):
    worker = Worker(fleet, clock, slots=1)
    run_single_jobs(worker, "b")
    fleet.publish("a*2")
    assert worker.run() == "a"
    clock.advance(9)
    fleet.publish(arrivals)
    assert worker.run(8) == "b" * 8


@pytest.mark.parametrize(("waited_for", "jobs_ahead"), [(0, 4), (3, 16), (CREDIT_JOBS + 10, 68)])
def test_each_job_for_which_another_tenant_has_waited_costs_one_round(
    fleet, clock, waited_for, jobs_ahead
):
    """These are the figures of "Who goes first" in ``docs/guides/fair-share.md``."""
    worker = Worker(fleet, clock, slots=1)
    run_single_jobs(worker, "a", FREE_JOBS_TO_RECOVER + 2)
    fleet.publish(f"a*{waited_for} b*{waited_for}")
    worker.drain()
    assert jobs_ahead - 4 <= worker.count_jobs_ahead("a") <= jobs_ahead


@pytest.mark.parametrize("user", ["a", "other"])
def test_free_jobs_of_any_tenant_give_the_spent_credit_back(fleet, clock, user):
    worker = Worker(fleet, clock, slots=1)
    fleet.publish("a*30 b*30")
    worker.drain()
    run_single_jobs(worker, user, FREE_JOBS_TO_RECOVER)
    assert worker.count_jobs_ahead("a") <= 4


def test_least_busy_does_not_hold_idle_slots_against_the_queue_that_has_used_them(fleet, clock):
    queues = ("used", "unused")
    fleet.declare(WorkerInfo("worker", queues=queues, slots=1), BY_TIME, BY_TIME)
    slot = fleet.slot(" ".join(queues), "least_busy")
    fleet.publish("a*40", "used")
    for _ in range(30):
        slot.fetch()
        clock.advance(1)
    fleet.publish("b*10", "unused")
    starts = ""
    for _ in range(8):
        starts += (slot.fetch() or ".")[0]
        clock.advance(1)
    assert starts == "babababa"


@pytest.mark.parametrize("tenant", ["a", "-"], ids=["tenant", "no tenant"])
@pytest.mark.parametrize("cost", [None, 5])
@pytest.mark.parametrize("backlog", [0, 10])
def test_a_wait_list_does_not_hold_an_idle_limit_against_the_tenant_that_has_used_it(
    fleet, clock, tenant, cost, backlog
):
    fleet.store.set_queue_options("jobs", BY_TIME)
    limit, slot = TaskLimit("api", LimitRule(None, 1000), cost=cost), fleet.slot()

    def start_next() -> str:
        while not (name := slot.start(limit)):
            clock.advance(1)
            fleet.store.promote_scheduled(["jobs"])
        return name[0]

    fleet.publish(f"{tenant}*{30 + backlog}")
    for _ in range(30):
        start_next()
    fleet.publish(f"{FAN_OUT} {tenant}*1")
    assert tenant in [start_next() for _ in range(5)]


def draw_bursts(rng: Random, slots: int) -> list[tuple[int, str]]:
    """Return the times in ms at which some tenants publish, each with an argument for ``Fleet.publish``."""
    tenants = [f"t{number}-" for number in range(rng.choice([2, 3, 5, 12, 20]))]
    bursts, now = [], 0
    for _ in range(rng.randint(5, 12)):
        now += rng.choice([0, rng.randint(1, 5000), rng.randint(1, 60_000), 600_000])
        count = rng.choice([1, 1, rng.randint(1, len(tenants))])
        for tenant in rng.sample(tenants, count):
            size = rng.choice([1, 1, 3, 2 * slots, 20])
            bursts.append((now, f"{tenant}*{size}"))
    return bursts


class Bound:
    """What G5 allows, from only what a user can see: when jobs are published, start and end."""

    def __init__(self) -> None:
        self.waiting, self.running = Counter[str](), Counter[str]()
        #: By tenant: its jobs that have ended while another tenant waited, and the free jobs since the last of those.
        self._charged, self._free_since = Counter[str](), Counter[str]()
        #: For each tenant that waits and runs nothing: how many more jobs each other tenant may start before it.
        self._rounds: dict[str, int] = {}
        self._starts: dict[str, Counter[str]] = {}

    def publish(self, tenant: str, count: int) -> None:
        self.waiting[tenant] += count
        self._watch(tenant)

    def end(self, tenant: str) -> None:
        self.running[tenant] -= 1
        if self.waiting.total() > self.waiting[tenant]:
            self._charged[tenant] += 1
            self._free_since[tenant] = 0
        else:
            for other in self._charged:
                self._free_since[other] += 1
                if self._free_since[other] >= FREE_JOBS_TO_RECOVER:
                    self._charged[other] = 0
        self._watch(tenant)

    def start(self, tenant: str) -> None:
        self.waiting[tenant] -= 1
        self.running[tenant] += 1
        self._rounds.pop(tenant, None)
        for other, rounds in self._rounds.items():
            self._starts[other][tenant] += 1
            assert self._starts[other][tenant] <= rounds, f"{other} waits for {self._starts[other]}"

    def _watch(self, tenant: str) -> None:
        if self.waiting[tenant] and not self.running[tenant] and tenant not in self._rounds:
            self._rounds[tenant] = 1 + min(CREDIT_JOBS, self._charged[tenant])
            self._starts[tenant] = Counter()


@pytest.mark.parametrize(
    "seed", [seed if seed < 6 else pytest.param(seed, marks=pytest.mark.slow) for seed in range(60)]
)
def test_a_tenant_waits_one_round_and_one_more_for_each_job_that_has_kept_others_waiting(
    fleet, clock, seed
):
    rng, bound, numbers = Random(seed), Bound(), itertools.count()
    worker = Worker(fleet, clock, slots=rng.choice([1, 2, 3, 4, 6, 12]))
    run_single_jobs(worker, "first", 1)
    idle, now = list(worker.slots), 0
    #: By time: a burst, or the slot and the tenant of a job that ends.
    events: list[tuple[int, int, str | tuple[Slot, str]]]
    events = [(time, next(numbers), burst) for time, burst in draw_bursts(rng, len(idle))]
    while events:
        time, _, event = heapq.heappop(events)
        clock.advance((time - now) / 1000)
        clock.align()
        now = time
        if isinstance(event, str):
            fleet.publish(event)
            fleet.classify()
            tenant, _, count = event.partition("*")
            bound.publish(tenant, int(count))
        else:
            slot, tenant = event
            bound.end(tenant)
            idle.append(slot)
        while idle and (name := idle[-1].fetch()):
            tenant = name.rstrip("0123456789")
            bound.start(tenant)
            heapq.heappush(events, (now + 1000, next(numbers), (idle.pop(), tenant)))
    assert not bound.waiting.total()
