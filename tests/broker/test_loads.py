"""Tenants share slots, and not only turns: one that holds more than its share is passed over."""

from __future__ import annotations

import heapq
import json
import random
from collections import Counter
from collections.abc import Callable
from dataclasses import replace

import pytest

from celery_strategies.broker.constants import INHERITED_HEADER
from celery_strategies.broker.models import LimitId, TaskLimit
from celery_strategies.broker.models.ids import Target
from celery_strategies.settings import LimitRule
from tests.broker.fleet import FAIR, KEYS, SETTLEMENTS, Fleet, Slot, build_message
from tests.support.clock import Clock


@pytest.fixture(autouse=True)
def _enable_fair_share(fleet: Fleet) -> None:
    fleet.store.set_queue_options("jobs", FAIR)


def fetch_tenants(slot: Slot, count: int) -> str:
    """Run some short jobs in one slot, and return the first letters of their tenants."""
    return "".join((slot.fetch() or ".")[0] for _ in range(count))


@pytest.mark.parametrize("by_time", [False, True], ids=["by jobs", "by time"])
@pytest.mark.parametrize("weight", ["", ":0.001", ":0.3", ":3", ":500"])
def test_short_jobs_keep_the_slot_that_a_long_job_has_left(fleet: Fleet, weight, by_time):
    """Only the ratios of the weights matter."""
    fleet.store.set_queue_options("jobs", replace(FAIR, share_by_time=by_time))
    fleet.publish(f"hog*20{weight}")
    assert fleet.fetch(4) == "hog1 hog2 hog3 hog4"
    fleet.publish(f"a*4{weight} b*4{weight}")
    served = fetch_tenants(fleet.slots["hog1"], 9)
    assert (sorted(served[:8]), served[8]) == (sorted("aaaabbbb"), "h")


def test_a_tenants_load_is_restored_with_its_running_jobs(fleet: Fleet):
    fleet.publish("hog*20")
    assert fleet.fetch(4) == "hog1 hog2 hog3 hog4"
    fleet.store.connection.execute("DEL", KEYS.running)
    fleet.publish("a*9")
    slot = fleet.slots["hog1"]
    assert fetch_tenants(slot, 1) == "a"
    assert sum(fleet.store.refresh_reservations_in_batches("worker")) == 3
    assert fetch_tenants(slot, 9) == "aaaaaaaah"


def test_a_tenant_of_a_tiny_weight_does_not_change_how_the_others_share(fleet: Fleet):
    fleet.publish("hog*20 tiny*5:0.001")
    assert fleet.fetch(4) == "hog1 hog2 hog3 hog4"
    fleet.publish("a*6")
    assert fetch_tenants(fleet.slots["hog1"], 7) == "aaaaaah"


@pytest.mark.parametrize("source", ["header", "override"])
@pytest.mark.parametrize("count", [1, 40])
def test_the_turn_of_a_light_tenant_lets_no_heavy_one_exceed_its_share(fleet: Fleet, count, source):
    fleet.publish("hog*20:10")
    assert fleet.fetch(4) == "hog1 hog2 hog3 hog4"
    fleet.publish(" ".join(f"free{number}-*9" for number in range(count)))
    if source == "override":
        fleet.store.set_weight("jobs", "a", 10)
    fleet.publish("a*40:10" if source == "header" else "a*40")
    fleet.classify()
    assert set(fetch_tenants(fleet.slots["hog1"], 40)) == {"a", "f"}


def test_a_late_tenant_gets_every_free_slot_until_it_has_its_share(fleet: Fleet):
    fleet.publish("a*20")
    assert fleet.fetch(3) == "a1 a2 a3"
    fleet.publish("b*20:2")
    assert fleet.fetch(9) == "b1 b2 b3 b4 b5 b6 a4 b7 b8"


def test_the_tenant_with_the_fewest_running_jobs_is_found_among_many(fleet: Fleet):
    fleet.publish(" ".join(f"t{number:02}-*5" for number in range(40)))
    fleet.classify()
    fleet.fetch(80)
    slot = fleet.slots["t25-1"]
    assert [slot.fetch() for _ in range(3)] == ["t25-3", "t25-4", "t25-5"]


def test_many_light_tenants_do_not_keep_a_heavy_one_from_its_part_of_the_odd_slots(fleet: Fleet):
    """A fifth of the 70 slots is 14. The light tenants share the 56 others, so some hold one and some two."""
    fleet.publish("heavy*400:10 " + " ".join(f"light{number}-*50" for number in range(40)))
    fleet.classify()
    starts = count_starts([fleet.slot() for _ in range(70)], Slot.fetch, 1500)
    assert starts["h"] == pytest.approx(300, rel=0.03)


def test_running_jobs_count_on_all_workers_and_in_all_priorities(fleet: Fleet):
    fleet.heartbeat("other")
    fleet.publish("a*9 b*9", priority=5)
    fleet.classify()
    fleet.publish("a*2", priority=0)
    others = [fleet.slot(worker="other") for _ in range(2)]
    assert [each.fetch() for each in others] == ["a10", "a11"]
    slot = fleet.slot()
    assert fetch_tenants(slot, 3) == "bbb"
    for each in others:
        each.ack()
    assert fetch_tenants(slot, 5) == "aabab"


def test_running_jobs_of_another_queue_do_not_count(fleet: Fleet):
    fleet.store.set_queue_options("other", FAIR)
    fleet.publish("a*3", "other")
    assert fleet.fetch(3, "other") == "a1 a2 a3"
    fleet.publish("a*2 b*2")
    assert fleet.drain() == "a4 b1 a5 b2"


@pytest.mark.parametrize("settle", [*SETTLEMENTS, "worker has left", "worker was deleted"])
def test_a_job_stops_counting_however_it_ends(fleet: Fleet, settle: str):
    fleet.heartbeat("other")
    fleet.publish("a*9")
    held, slot = fleet.slot(worker="other"), fleet.slot()
    assert held.fetch() == "a1"
    fleet.publish("b*9")
    assert fetch_tenants(slot, 3) == "bbb"
    if settle == "worker has left":
        fleet.store.unregister("other")
    elif settle == "worker was deleted":
        fleet.client.delete(KEYS.worker("other"))
        fleet.store.reconcile_running()
    else:
        SETTLEMENTS[settle](fleet.store, held.pop_tag())
    assert fetch_tenants(slot, 5) == "aabab"
    slot.ack()
    assert not fleet.client.exists(KEYS.running, KEYS.loads("jobs", 0))


def test_a_tenant_that_was_passed_over_50_times_makes_up_one_turn(fleet: Fleet):
    fleet.publish("a*50")
    assert fleet.fetch() == "a1"
    fleet.publish("b*100 c*100")
    fleet.classify()
    slot = fleet.slot()
    assert fetch_tenants(slot, 100) == "bc" * 50
    fleet.ack("a1")
    assert fetch_tenants(slot, 10) == "a" + "abc" * 3


@pytest.mark.parametrize("source", ["header", "override"])
def test_a_new_weight_applies_to_the_running_jobs(fleet: Fleet, source: str):
    fleet.publish("a*20 b*20")
    assert fleet.fetch(4) == "a1 b1 a2 b2"
    if source == "header":
        fleet.publish("b*1:3")
    else:
        fleet.store.set_weight("jobs", "b", 3)
    assert fleet.fetch(4) == "b3 b4 b5 b6"


@pytest.mark.parametrize("is_redeclared", [False, True])
@pytest.mark.parametrize(("weight", "order"), [("", "aaabaaab"), (":1", "abababab")])
def test_only_a_message_with_a_weight_changes_that_of_the_backlog(
    fleet: Fleet, is_redeclared, weight, order
):
    fleet.publish("a*20:3 b*20")
    fleet.classify()
    if is_redeclared:
        fleet.store.set_queue_options("jobs", replace(FAIR, queue_limit=LimitRule(9)))
    fleet.publish(f"a*1{weight}")
    assert fetch_tenants(fleet.slot(), 8) == order


@pytest.mark.parametrize("is_classified", [False, True])
@pytest.mark.parametrize("header", [{"retries": 1}, {INHERITED_HEADER: True}], ids=str)
@pytest.mark.parametrize(("old", "new", "count"), [(3, ":1", 4), (1, ":3", 6), (None, "", 6)])
def test_an_old_message_does_not_bring_back_its_weight(
    fleet: Fleet, old, new, count, header, is_classified
):
    fleet.publish(f"a*1:3 a*20{new} b*20")
    if is_classified:
        fleet.classify()
    message = json.loads(build_message("a0", "a", old))
    message["headers"].update(header)
    fleet.client.lpush(KEYS.kombu_list("jobs", 0), json.dumps(message))
    assert fetch_tenants(fleet.slot(), 8).count("a") == count


def test_a_tenant_whose_weight_has_risen_does_not_wait_out_its_old_turn(fleet: Fleet):
    fleet.publish("a*9:0.001 b*20")
    slot = fleet.slot()
    assert fetch_tenants(slot, 3) == "bbb"
    fleet.publish("a*1:1")
    assert fetch_tenants(slot, 5) == "aabab"


def test_no_slot_waits_for_a_tenant_that_cannot_run(fleet: Fleet):
    fleet.store.override_limit(LimitId.for_tenant("jobs", "limited"), LimitRule(1))
    fleet.store.pause(Target(queue="jobs", tenant="paused").pause_id, 9e12)
    fleet.publish("a*9 limited*9 paused*9")
    assert fleet.fetch(6) == "a1 limited1 a2 a3 a4 a5"


@pytest.mark.parametrize("key", ["state", "loads:0", "subqueues:0"])
def test_every_job_runs_after_a_key_was_deleted(fleet: Fleet, key: str):
    fleet.publish("a*4 b*4")
    assert fleet.fetch(4) == "a1 b1 a2 b2"
    fleet.client.delete(f"strategies:{{jobs}}:{key}")
    fleet.store.restore_references(dry_run=False)
    assert sorted(fleet.drain().split()) == ["a3", "a4", "b3", "b4"]
    fleet.ack("a1 b1 a2 b2")
    assert not fleet.client.exists(KEYS.subqueues("jobs", 0), KEYS.loads("jobs", 0))


def test_short_jobs_keep_the_permit_of_a_task_limit_that_a_long_job_has_left(fleet: Fleet):
    limit, slots = TaskLimit("crm", LimitRule(3)), [fleet.slot() for _ in range(4)]
    fleet.publish("hog*9")
    assert [slot.start(limit) for slot in slots] == ["hog1", "hog2", "hog3", None]
    fleet.publish("a*2 b*2")
    assert slots[3].start(limit) is None
    assert [slots[0].start(limit) for _ in range(5)] == ["a1", "b1", "a2", "b2", "hog4"]


def test_a_light_waiter_lets_no_heavy_one_exceed_its_share_of_a_task_limit(fleet: Fleet):
    limit, slots = TaskLimit("crm", LimitRule(3)), [fleet.slot() for _ in range(4)]
    fleet.publish("hog*9:10")
    assert [slot.start(limit) for slot in slots] == ["hog1", "hog2", "hog3", None]
    fleet.publish("free*9 a*30:10")
    assert slots[3].start(limit) is None
    assert {(slots[0].start(limit) or ".")[0] for _ in range(30)} == {"a", "f"}


def test_running_jobs_without_a_task_limit_do_not_count_on_its_wait_list(fleet: Fleet):
    limit, slot, spare = TaskLimit("crm", LimitRule(1)), fleet.slot(), fleet.slot()
    fleet.publish("a*3")
    assert fleet.fetch(3) == "a1 a2 a3"
    fleet.publish("b*4 a*2")
    assert [slot.start(limit), spare.start(limit)] == ["b1", None]
    assert [slot.start(limit) for _ in range(4)] == ["b2", "a4", "b3", "a5"]


@pytest.mark.parametrize("rule", [LimitRule(1), LimitRule(None, 1000)], ids=["concurrency", "rate"])
def test_a_tenant_that_is_passed_over_holds_up_nobody_who_waits_for_the_same_limit(
    fleet: Fleet, clock: Clock, rule: LimitRule
):
    limit, slot = TaskLimit("mail", rule), fleet.slot()
    fleet.publish("hog*3")
    assert fleet.fetch(3) == "hog1 hog2 hog3"
    fleet.store.override_limit(LimitId.for_task("mail"), LimitRule(0))
    for tenant in ("hog", "a"):
        fleet.publish(f"{tenant}*1")
        assert slot.start(limit) is None
    fleet.publish("b*9")
    fleet.store.override_limit(LimitId.for_task("mail"), None)
    assert fetch_tenants(slot, 2) == "bb"
    clock.advance(0.1)
    fleet.store.promote_scheduled(["jobs"])
    assert fetch_tenants(slot, 3) == "abb"
    assert fleet.store.promote_scheduled(["jobs"]) is None


def test_a_tenant_keeps_its_turn_while_it_is_throttled_but_saves_up_none(fleet: Fleet):
    limit, slot = TaskLimit("crm", LimitRule(9)), fleet.slot()
    fleet.store.override_limit(LimitId.for_task("crm"), LimitRule(0))
    fleet.publish("a*5")
    assert slot.start(limit) is None
    fleet.publish("b*20 c*20")
    fleet.classify()
    fleet.store.override_limit(LimitId.for_task("crm"), None)
    assert fetch_tenants(slot, 3) == "bca"
    fleet.store.override_limit(LimitId.for_task("crm"), LimitRule(0))
    assert fetch_tenants(slot, 10) == "bc" * 5
    fleet.store.override_limit(LimitId.for_task("crm"), None)
    assert fetch_tenants(slot, 10) == "a" + "abc" * 3
    assert not fleet.client.hexists(KEYS.state("jobs"), "turn:0:a")


def throttle_tenants(fleet: Fleet, slot: Slot, limit: TaskLimit, jobs: str) -> None:
    """Make some jobs wait for a limit, which stays closed until its override is cleared."""
    fleet.store.override_limit(LimitId.for_task(limit.name), LimitRule(0))
    for part in jobs.split():
        fleet.publish(part)
        assert slot.start(limit) is None


def start_some_limited(slot: Slot, limit: TaskLimit) -> str | None:
    """Start a job, of which only one that was throttled needs the limit. Return its tenant, in capitals if so."""
    name = slot.fetch()
    assert name
    assert slot.held
    if not slot.held.throttled_by:
        return name[0]
    assert slot.store.acquire_limits(slot.held.tag, [limit])
    return name[0].upper()


def test_busy_slots_do_not_change_how_tenants_share_a_rate(fleet: Fleet, clock: Clock):
    """Only a has other jobs too, so its turn always comes after that of b."""
    limit, slot = TaskLimit("mail", LimitRule(None, 10_000)), fleet.slot()
    throttle_tenants(fleet, slot, limit, "a*9 b*9")
    fleet.publish("a*50 c*50")
    fleet.store.override_limit(LimitId.for_task("mail"), None)
    fleet.store.set_default_limit(LimitId.for_task("mail"), limit.rule)
    starts = ""
    for _ in range(40):
        for _ in range(4):
            clock.advance(0.5)
            fleet.store.promote_scheduled(["jobs"])
        starts += start_some_limited(slot, limit)
    assert Counter(filter(str.isupper, starts)) == {"A": 4, "B": 4}


@pytest.mark.parametrize(
    "others", ["b*9:100", " ".join(f"b{n}-*1" for n in range(20))], ids=["turns", "tenants"]
)
def test_a_tenant_whose_turn_is_far_off_holds_up_nobody(fleet: Fleet, clock: Clock, others: str):
    limit, slot = TaskLimit("mail", LimitRule(1)), fleet.slot()
    throttle_tenants(fleet, slot, limit, "far*1 a*1")
    fleet.publish(others)
    fleet.classify()
    fleet.store.override_limit(LimitId.for_task("mail"), None)
    clock.advance(0.1)
    assert fleet.store.promote_scheduled(["jobs"]) is None, "no waiter is left"


def test_a_tenant_whose_turns_go_to_due_jobs_holds_up_nobody(fleet: Fleet, clock: Clock):
    limit, slot = TaskLimit("mail", LimitRule(5)), fleet.slot()
    throttle_tenants(fleet, slot, limit, "a*1 b*2")
    fleet.publish("a*6")
    for _ in range(6):
        assert slot.fetch()
        slot.schedule(1000)
    clock.advance(60)
    fleet.store.promote_scheduled(["jobs"])
    fleet.store.override_limit(LimitId.for_task("mail"), None)
    clock.advance(0.1)
    fleet.store.promote_scheduled(["jobs"])
    assert fetch_tenants(slot, 4).count("b") == 2


def test_busy_slots_keep_no_timer_for_each_limit(fleet: Fleet, clock: Clock):
    slot = fleet.slot()
    for name in "xyz":
        throttle_tenants(fleet, slot, TaskLimit(name, LimitRule(1)), "a*1 b*1")
    for name in "xyz":
        fleet.store.override_limit(LimitId.for_task(name), None)
    clock.advance(0.1)
    fleet.store.promote_scheduled(["jobs"])
    assert fleet.client.zrange(KEYS.timers("jobs"), 0, -1) == []


def fall_behind(fleet: Fleet, limit: TaskLimit) -> None:
    """Let the waiters of a limit lag, as if others had had it many times."""
    fleet.client.hincrby(KEYS.limit(LimitId.for_task(limit.name)), "time:0", 10**7)


def overtake(fleet: Fleet, clock: Clock, limit: TaskLimit, slot: Slot) -> None:
    """Let b start two limited jobs while a is passed over. When a's long job ends, a can only start another."""
    clock.advance(0.1)
    fleet.store.promote_scheduled(["jobs"])
    assert [start_some_limited(slot, limit) for _ in range(2)] == ["B", "B"]
    fleet.publish("a*1")
    assert fleet.slots["a1"].fetch()[0] == "a"


@pytest.fixture
def contested(fleet: Fleet) -> tuple[TaskLimit, Slot]:
    """A limit of one job for which a and b wait, and a free slot. Only a has a long job running."""
    limit, slot = TaskLimit("mail", LimitRule(1)), fleet.slot()
    fleet.publish("a*1")
    assert fleet.fetch() == "a1"
    throttle_tenants(fleet, slot, limit, "a*9 b*12")
    fleet.store.override_limit(LimitId.for_task("mail"), None)
    fleet.publish("c*3")
    assert fetch_tenants(slot, 3) == "ccc"
    return limit, slot


def test_a_lagging_job_starts_although_its_tenant_is_passed_over(fleet, clock, contested):
    limit, slot = contested
    overtake(fleet, clock, limit, slot)
    fleet.publish("a*5 c*5")
    assert [start_some_limited(slot, limit) for _ in range(3)] == ["A", "c", "c"]


def test_a_lagging_job_starts_although_its_tenant_has_filled_the_idle_slots(fleet: Fleet):
    limit, slot = TaskLimit("mail", LimitRule(1)), fleet.slot()
    fleet.publish("a*3")
    assert fleet.fetch(3) == "a1 a2 a3"
    for name in ("a4", "a5"):
        throttle_tenants(fleet, slot, limit, "a*1")
        fall_behind(fleet, limit)
        fleet.publish("c*1")
        fleet.store.override_limit(LimitId.for_task("mail"), None)
        assert slot.start(limit) == name
        assert fetch_tenants(slot, 1) == "c"
        assert not fleet.client.hexists(KEYS.state("jobs"), "out_of_turn:a")


def test_the_first_of_several_lagging_jobs_gets_the_next_slot(fleet: Fleet, clock: Clock):
    limit, slot = TaskLimit("mail", LimitRule(1)), fleet.slot()
    throttle_tenants(fleet, slot, limit, "a*1:0.01 b*1:0.01")
    fall_behind(fleet, limit)
    fleet.publish("c*9")
    fleet.classify()
    fleet.store.override_limit(LimitId.for_task("mail"), None)
    clock.advance(0.1)
    assert fleet.store.promote_scheduled(["jobs"]) is None, "no waiter is left"
    assert slot.fetch() == "a1"


def test_lagging_jobs_exceed_the_share_by_one_slot_however_many_limits_there_are(fleet: Fleet):
    limits = [TaskLimit(f"key {number}", LimitRule(1)) for number in range(4)]
    slot = fleet.slot()
    for limit in limits:
        throttle_tenants(fleet, slot, limit, "hog*1")
        fall_behind(fleet, limit)
    fleet.publish("hog*1")
    assert fleet.fetch() == "hog5"
    fleet.publish("light*20")
    starts = ""
    for limit in limits:
        fleet.store.override_limit(LimitId.for_task(limit.name), None)
        starts += fleet.fetch()[0]
        starts += fetch_tenants(slot, 1)
        slot.ack()
    assert starts[:4] == "hlll"


def test_a_lagging_job_of_a_light_tenant_does_not_disturb_the_turns_of_others(fleet: Fleet):
    limit, slot = TaskLimit("mail", LimitRule(1)), fleet.slot()
    throttle_tenants(fleet, slot, limit, "a*1:0.01")
    fall_behind(fleet, limit)
    fleet.publish("b*30:3 c*30")
    fleet.classify()
    fleet.store.override_limit(LimitId.for_task("mail"), None)
    assert fetch_tenants(slot, 13) == "a" + "bbbc" * 3


@pytest.mark.parametrize("obstacle", ["pause", "purge"])
def test_a_lagging_job_that_cannot_start_holds_up_nobody(fleet, clock, contested, obstacle):
    limit, slot = contested
    overtake(fleet, clock, limit, slot)
    slot.ack()
    if obstacle == "pause":
        fleet.store.pause(Target(queue="jobs", tenant="a").pause_id, 9e12)
    else:
        fleet.store.purge("jobs")
    fleet.publish("c*1")
    assert slot.fetch()[0] in "bc"
    assert not fleet.client.hexists(KEYS.state("jobs"), "lagging:0")


def count_starts(
    slots: list[Slot], start: Callable[[Slot], str | None], count: int
) -> Counter[str]:
    """Keep slots busy with jobs whose run times vary by a factor of three, and count the starts by tenant."""
    rng, starts = random.Random(1), Counter[str]()
    free_at = [(0.0, index) for index in range(len(slots))]
    for _ in range(count):
        now, index = free_at[0]
        starts[(start(slots[index]) or ".")[0]] += 1
        heapq.heapreplace(free_at, (now + rng.uniform(0.5, 1.5), index))
    return starts


@pytest.mark.parametrize(
    ("slot_count", "scale"), [*((count, 1) for count in (1, 2, 3, 4, 7, 16)), (4, 0.1), (7, 100)]
)
def test_weights_of_3_1_1_hold_within_3_percent(fleet: Fleet, slot_count: int, scale: float):
    fleet.publish(f"a*400:{3 * scale} b*150:{scale} c*150:{scale}")
    fleet.classify()
    workers = ["worker", "second", "third"]
    for worker in workers:
        fleet.heartbeat(worker)
    slots = [fleet.slot(worker=workers[index % 3]) for index in range(slot_count)]
    starts = count_starts(slots, Slot.fetch, 600)
    assert starts == pytest.approx({"a": 360, "b": 120, "c": 120}, rel=0.03)


@pytest.mark.parametrize(
    ("slot_count", "concurrency"), [(4, 4), (4, 50), (7, 7), (16, 16), (5, 4), (8, 7), (17, 16)]
)
@pytest.mark.slow
def test_weights_of_3_1_1_hold_within_3_percent_of_a_task_limit(
    fleet: Fleet, slot_count: int, concurrency: int
):
    limit = TaskLimit("crm", LimitRule(concurrency))
    fleet.publish("a*400:3 b*150 c*150")
    fleet.store.override_limit(LimitId.for_task("crm"), LimitRule(0))
    assert fleet.slot().start(limit) is None
    fleet.store.override_limit(LimitId.for_task("crm"), None)
    slots = [fleet.slot() for _ in range(min(slot_count, concurrency))]
    spare = fleet.slot()

    def start(slot: Slot) -> str | None:
        if slot_count > concurrency and all(each.held for each in slots):
            assert spare.start(limit) is None
        return slot.start(limit)

    starts = count_starts(slots, start, 600)
    assert starts == pytest.approx({"a": 360, "b": 120, "c": 120}, rel=0.03)
