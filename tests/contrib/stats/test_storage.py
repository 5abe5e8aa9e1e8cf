"""The stored statistics: exact sums, bounded memory, and counters that never decrease."""

from __future__ import annotations

import itertools
import json
import math
import zlib
from random import Random

import pytest

from celery_strategies.broker.connection import ResponseError
from celery_strategies.broker.constants import MAX_USAGE_NAMES
from celery_strategies.broker.models.stats import encode_stats_entry
from celery_strategies.contrib.stats.buckets import (
    MAX_COUNTED_TENANTS,
    MAX_WORKERS,
    RESOLUTIONS,
    Bucket,
    Totals,
)
from celery_strategies.contrib.stats.models import (
    MAX_PERIOD,
    Stats,
    Usage,
    UsageByTenant,
    WorkerUsage,
)
from celery_strategies.contrib.stats.store import compact_log, get_usage, send_update
from tests.broker.fleet import FAIR, Fleet
from tests.support.redis_server import IS_KVROCKS
from tests.support.usage import send_usage

TOTALS = "strategies:{jobs}:usage"


def build_update(seconds_by_tenant, end=0, length=0):
    """Return an update with one start for each tenant."""
    tenants = {name: Usage(seconds, 1) for name, seconds in seconds_by_tenant.items()}
    return UsageByTenant(end - length, end, tenants)


def draw_light_tenants(random, count=40):
    """Return a second of 100,000 tenants that share ten slots."""
    return {f"customer-{name}": 10 / count for name in random.sample(range(100_000), count)}


class Stored:
    """Send updates for the queue ``jobs`` as a worker does, and read the result."""

    def __init__(self, fleet: Fleet) -> None:
        self.fleet, self.store, self.numbers = fleet, fleet.store, itertools.count(1)

    def send(self, update):
        update = update.keep_heaviest(MAX_USAGE_NAMES)
        send_usage(self.store, "worker", next(self.numbers), "jobs", update)

    def compact(self):
        list(compact_log(self.store, "jobs"))

    def read(self, period=300):
        return get_usage(self.store, "jobs", self.store.get_time(), period)

    def get_counters(self):
        return self.read()[0]

    def get_period(self, period):
        return UsageByTenant.add_up(self.read(period)[1])

    def fail_job(self, tenant):
        self.store.set_queue_options("jobs", FAIR)
        self.fleet.publish(f"{tenant}*1")
        slot = self.fleet.slot()
        slot.fetch()
        self.store.fail_job(slot.pop_tag(), "a reason")

    def measure(self):
        """Return the bytes of the keys that would be left if they expired by the test's clock."""
        now = self.store.get_time()
        keys = [
            f"{TOTALS}:{each.interval}:{start}"
            for each in RESOLUTIONS
            for start in each.list_starts(0, now)
        ]
        return sum(
            self.fleet.client.memory_usage(key, 0) or 0 for key in (TOTALS, f"{TOTALS}_log", *keys)
        )


@pytest.fixture
def stored(fleet: Fleet) -> Stored:
    return Stored(fleet)


@pytest.mark.parametrize("median", [0.02, 3, 3600, 3 * 86_400])
def test_quantiles_are_within_three_percent_from_milliseconds_to_days(median):
    random, usage = Random(1), Usage()
    waits = sorted(random.lognormvariate(math.log(median), 1) for _ in range(10_000))
    for wait in waits:
        usage.add_start(wait)
    assert usage.p50_wait == pytest.approx(waits[5000], rel=0.03)
    assert usage.p95_wait == pytest.approx(waits[9500], rel=0.03)


def test_a_quantile_is_exact_for_equal_waits_and_never_off_by_a_third():
    for wait in (1.01**exponent for exponent in range(-600, 1500)):
        usage = Usage()
        usage.add_start(wait)
        assert usage.p50_wait == usage.p95_wait == wait
        usage.add_start(0)
        assert usage.p95_wait == pytest.approx(wait, rel=1 / 3)
    usage.add_start(1e12)
    assert usage.p95_wait == 8e6


def test_a_newly_heavy_tenant_gets_counters_within_seconds_after_weeks_of_other_traffic():
    counters, steady = Totals(), {f"steady-{number}": 1 for number in range(60)}
    times = [*range(0, 21 * 86_400, 3600), *range(21 * 86_400, 21 * 86_400 + 900)]
    for previous, now in itertools.pairwise(times):
        counters.add(build_update(dict.fromkeys(steady, now - previous), now))
    for second in range(1, 31):
        counters.add(build_update({**steady, "whale": 60}, times[-1] + second))
    assert len(counters.tenants) == MAX_COUNTED_TENANTS
    assert counters.tenants["whale"].slot_seconds >= 10 * 60  # It has taken at most 20 s.
    assert counters.total.slot_seconds == 60 * times[-1] + 30 * 120


def test_similar_tenants_do_not_take_each_others_counters():
    counters, random, ever_named = Totals(), Random(1), set()
    for second in range(1000):
        counters.add(build_update(draw_light_tenants(random), second))
        ever_named.update(counters.tenants)
    assert len(ever_named) == MAX_COUNTED_TENANTS


def test_a_tenant_that_becomes_heavy_late_in_an_hour_is_named_in_that_hour():
    bucket, steady = Bucket(), {f"steady-{number}": 1 for number in range(50)}
    bucket.add(build_update(dict.fromkeys(steady, 3000)))
    for _ in range(599):
        bucket.add(build_update({**steady, "whale": 50}))
    hour = bucket.get_usage(0, 3600)
    assert next(iter(hour.tenants)) == "whale"
    assert hour.total.slot_seconds == 50 * 3000 + 599 * 100
    assert 599 * 50 - hour.tenants["whale"].slot_seconds <= hour.total.slot_seconds / 51


def test_no_counter_decreases_and_the_increases_add_up_while_tenants_come_and_go(stored, clock):
    random, before, ever_named = Random(1), stored.get_counters(), set()
    for step in range(150):
        clock.advance(20)
        update = build_update({**draw_light_tenants(random, 60), f"whale-{step // 3}": 100 / 3})
        stored.send(update)
        after = stored.get_counters()
        pairs = [(before.tenants.get(name, Usage()), new) for name, new in after.tenants.items()]
        pairs.append((before.others, after.others))
        assert all(new.slot_seconds >= old.slot_seconds for old, new in pairs)
        assert sum(new.starts - old.starts for old, new in pairs) == 61
        assert after.total.starts == 61 * (step + 1)
        before = after
        ever_named.update(after.tenants)
    assert {f"whale-{number}" for number in range(50)} <= ever_named


def test_the_wait_of_a_light_tenant_shows_among_the_others(stored):
    update = build_update({f"heavy-{number}": 10 for number in range(MAX_USAGE_NAMES)})
    update.tenants["light"] = Usage()
    update.tenants["light"].add_start(3600)
    stored.send(update)
    counters, intervals = stored.read()
    assert counters.others.mean_wait == intervals[-1].others.mean_wait == 3600


@pytest.mark.slow
def test_a_day_with_100_000_tenants_takes_bounded_memory_and_names_last_nights_whale(
    stored, fleet, clock
):
    random, sizes = Random(1), []
    delays = [3600] * 24 + [600] * 12 + [12] * 59
    for step, delay in enumerate(delays):
        clock.advance(delay)
        tenants = {name: Usage(random.random()) for name in draw_light_tenants(random, 60)}
        for usage in tenants.values():
            for _ in range(20):
                usage.add_start(random.lognormvariate(0, 2))
        whale = {"whale": Usage(3600)} if step == 12 else {}
        waits = [usage.waits for usage in tenants.values()]
        tasks = {f"proj.task{n}": Stats(20, run_times=waits[n]) for n in range(10)}
        stored.send(UsageByTenant(tenants={**tenants, **whale}, tasks=tasks))
        sizes.append(stored.measure())
    assert max(sizes) < 200_000, max(sizes)
    day = stored.get_period(MAX_PERIOD)
    assert next(iter(day.tenants.items())) == ("whale", Usage(3600))
    assert "whale" not in stored.get_period(7200).tenants


def test_the_history_begins_with_the_first_job_and_not_with_its_end(stored, clock):
    stored.fail_job("acme")
    stored.send(build_update({"acme": 5}, length=5))
    assert stored.get_period(300).seconds == pytest.approx(5)


def test_a_late_update_is_spread_over_the_time_that_it_covers(stored, clock):
    clock.advance(65 - clock.time() % 60)
    stored.send(build_update({"acme": 2 * 180}, length=180))
    _, intervals = stored.read()
    assert [each.get_mean_slots(each.total) for each in intervals] == pytest.approx([2] * 13)
    assert [each.total.starts for each in intervals] == [0] * 12 + [1]


@pytest.mark.parametrize("steps", range(1, 4))
@pytest.mark.parametrize("is_overtaken", [True, False])
def test_an_update_during_a_compaction_counts_once(stored, fleet, steps, is_overtaken):
    send_update(fleet.store, "slow", 1, "jobs", build_update({"acme": 1}))
    slow = compact_log(fleet.store, "jobs")
    for _ in range(steps):
        next(slow)
    send_update(fleet.store, "fast", 1, "jobs", build_update({"acme": 2}))
    if is_overtaken:
        stored.compact()
    list(slow)
    assert stored.get_counters().total == stored.get_period(300).total == Usage(3, 2)


def test_an_update_writes_what_has_changed_and_not_the_figures_of_all_tenants(stored, fleet, clock):
    def count_bytes():
        stats = fleet.client.info("stats")
        return stats["total_net_input_bytes"] + stats["total_net_output_bytes"]

    stored.send(build_update(draw_light_tenants(Random(1))))
    before = count_bytes()
    for _ in range(100):
        clock.advance(1)
        stored.send(build_update({"acme": 1}, length=1))
    assert count_bytes() - before < 100 * 1000
    expected = stored.get_counters(), stored.get_period(300)
    stored.compact()
    assert (stored.get_counters(), stored.get_period(300)) == expected


def test_an_update_between_two_commands_of_a_reader_changes_nothing(stored, fleet, monkeypatch):
    stored.fail_job("acme")
    connection, pipeline = fleet.store.connection, fleet.store.connection.pipeline

    def update_after_the_first(first, *rest):
        monkeypatch.setattr(connection, "pipeline", pipeline)
        replies = pipeline(first)
        stored.send(build_update({}))
        return replies + pipeline(*rest)

    monkeypatch.setattr(connection, "pipeline", update_after_the_first)
    assert get_usage(fleet.store, "jobs", 0, 300)[0].total == Usage(failures=1)


def test_a_failure_during_a_compaction_counts_once_and_makes_no_counter_decrease(stored, fleet):
    stored.send(build_update({f"light-{number}": 1 for number in range(MAX_COUNTED_TENANTS)}))
    stored.fail_job("whale")
    send_update(fleet.store, "slow", 1, "jobs", build_update({"whale": 100}))
    slow = compact_log(fleet.store, "jobs")
    next(slow)
    stored.fail_job("whale")
    before = stored.get_counters()
    list(slow)
    after = stored.get_counters()
    assert (
        before.total.failures == after.total.failures == stored.get_period(300).total.failures == 2
    )
    assert before.others.failures <= after.others.failures == after.tenants["whale"].failures == 1


def test_every_key_expires_and_a_bucket_does_so_when_no_period_needs_it(stored, fleet, clock):
    clock.advance(3600 - clock.time() % 3600)
    stored.send(build_update({"acme": 1}))
    stored.send(build_update({"acme": 1}))
    ttls = sorted(map(fleet.client.ttl, fleet.client.keys("strategies:*usage*")))
    assert ttls == pytest.approx([615, 3600, 7800, 90_000, 604_800, 604_800, 604_800], abs=10)


def test_failures_of_many_tenants_are_summed_beyond_fifty_names(stored, fleet):
    for tenant in ["".join(each) for each in itertools.product("abcdefgh", repeat=2)] + ["aa"]:
        stored.fail_job(tenant)
    assert fleet.client.hlen("strategies:{jobs}:usage_failures") == MAX_USAGE_NAMES + 1
    before = stored.get_counters()
    assert (before.total.failures, before.tenants["aa"].failures) == (65, 2)
    stored.send(build_update({}))
    after = stored.get_counters()
    assert (after.total, after.tenants, after.others.failures) == (before.total, before.tenants, 44)


def test_a_counter_of_a_newer_version_is_kept_and_a_missing_one_is_zero(stored, fleet, clock):
    newer = Stats.load({"succeeded": 1, "not_yet_known": 2, "sizes": [1.5, 3, 1]})
    stored.send(UsageByTenant(tasks={"work": newer}))
    fleet.publish("a*1")
    slot = fleet.slot()
    slot.fetch()
    fleet.store.ack(slot.pop_tag(), stats_entry=encode_stats_entry("not_yet_known", "work"))
    clock.advance(3600)
    stored.send(UsageByTenant(tasks={"work": Stats(succeeded=1)}))
    assert stored.get_counters().tasks["work"] == Stats(succeeded=2)
    assert vars(stored.get_period(MAX_PERIOD).tasks["work"])["not_yet_known"] == 3
    encoded = fleet.store.connection.execute("HGET", TOTALS, "totals")
    row = json.loads(zlib.decompress(encoded))["tasks"]["work"]
    assert row == {"succeeded": 2, "not_yet_known": 3, "sizes": [1.5, 3, 1], "run_times": [0, 0]}


@pytest.mark.parametrize("name", ["usage", "usage_failures", "stats"])
def test_a_foreign_value_is_named_to_readers_and_moved_aside_by_an_update(stored, fleet, name):
    fleet.client.set(f"strategies:{{jobs}}:{name}", "foreign")
    with pytest.raises(ResponseError, match=f"{name} has the wrong type"):
        stored.read()
    stored.send(build_update({"acme": 1}))
    assert stored.get_counters().total.starts == 1


@pytest.mark.parametrize("damage", [b"x", zlib.compress(b"[1]"), zlib.compress(b'{"others": 1}')])
def test_damaged_figures_are_logged_and_dropped(stored, fleet, clock, caplog, damage):
    stored.send(build_update({"acme": 1}))
    fleet.client.hset(TOTALS, "totals", damage)
    fleet.client.mset(dict.fromkeys(fleet.client.keys(f"{TOTALS}:*"), damage))
    fleet.client.hset("strategies:{jobs}:stats", "x", "x")
    stored.send(build_update({"acme": 1}))
    fleet.client.append(f"{TOTALS}_log", "[1, {}, 2]\n")
    stored.compact()
    assert caplog.text.count("Ignoring invalid statistics of queue jobs") == 6
    caplog.clear()
    assert (stored.get_counters().total, caplog.text) == (Usage(1, 1), "")


def test_a_refused_read_is_an_error_and_not_an_empty_history(fleet, monkeypatch):
    refusals = [ResponseError("NOPERM")] * 7
    monkeypatch.setattr(fleet.store.connection, "pipeline", lambda *_: refusals)
    with pytest.raises(ResponseError, match="NOPERM"):
        get_usage(fleet.store, "jobs", 0, 300)


def test_a_full_redis_still_records_and_shows_who_has_filled_it(stored, fleet):
    fleet.client.config_set("maxmemory", 1)
    try:
        for _ in range(2):
            stored.send(build_update({"acme": 1}))
        assert stored.get_counters().tenants["acme"].starts == 2
    finally:
        fleet.client.config_set("maxmemory", 0)


def test_many_queues_on_a_small_server_keep_totals_and_fewer_names(
    stored, fleet, clock, monkeypatch
):
    monkeypatch.setattr(fleet.store, "get_maxmemory", lambda: 25_000_000)
    fleet.client.zadd("strategies:usage_queues", {f"q{n}": 2**50 for n in range(199)})
    random = Random(1)
    for _ in range(24):
        clock.advance(3500)
        seconds = {name: random.random() for name in draw_light_tenants(random, 20)}
        stored.send(build_update({**seconds, "whale": 100}))
    assert IS_KVROCKS or stored.measure() < 12_000  # Kvrocks keeps its keys on disk.
    _, intervals = stored.read(MAX_PERIOD)
    assert sum(len(each.tenants) for each in intervals) < 24 * 15
    day = UsageByTenant.add_up(intervals)
    assert (day.total.starts, day.tenants["whale"].starts) == (24 * 21, 24)


@pytest.mark.parametrize("resolution", RESOLUTIONS)
def test_older_intervals_keep_even_a_task_that_ran_once(stored, clock, resolution):
    stored.send(UsageByTenant(tasks={f"task{n}": Stats(succeeded=n) for n in range(1, 101)}))
    clock.advance(resolution.interval)
    stored.send(build_update({}))
    stored.compact()
    _, (ended, _) = stored.read(resolution.retention)
    assert (len(ended.tasks), ended.tasks["task1"].succeeded) == (100, 1)
    assert Stats.add_up(ended.tasks.values()).succeeded == 5050


def test_the_peaks_of_several_queues_are_not_added_up():
    def find_peak(*figures):
        parts = [UsageByTenant(backlog=last, peak_backlog=peak) for last, peak in figures]
        return UsageByTenant.add_up_queues(parts).peak_backlog

    assert find_peak((0, 300), (240, 240)) == 300  # The jobs have moved on to the second queue.
    assert find_peak((186, 300), (240, 240)) == 426


def test_workers_with_ever_new_names_take_bounded_memory(stored, clock):
    clock.advance(3600 - clock.time() % 3600)
    for number in range(MAX_WORKERS + 50):
        worker = WorkerUsage(succeeded=1, slot_seconds=number, name=f"celery@pod-{number}")
        stored.send(UsageByTenant(workers={f"id-{number}": worker}))
    for _ in range(2):
        stored.compact()
        clock.advance(3600)
        stored.send(build_update({}))
    assert len(stored.get_period(MAX_PERIOD).workers) == MAX_WORKERS
    assert b"pod" not in zlib.decompress(stored.store.connection.execute("HGET", TOTALS, "totals"))
    clock.advance(MAX_PERIOD)
    assert stored.get_period(MAX_PERIOD).workers == {}


@pytest.mark.parametrize("workers", [20, 100])
def test_each_worker_adds_about_five_kilobytes_to_a_day_of_a_queue(workers):
    """docs/operate/monitoring.md gives this figure. Each worker runs a job every two seconds."""
    random, size = Random(1), 0
    fleet = {
        f"{random.getrandbits(48):012x}": f"celery@worker-7d9f8b6c5-{random.getrandbits(20):05x}"
        for _ in range(workers)
    }
    for resolution in RESOLUTIONS:
        bucket = Bucket()
        for worker_id, name in fleet.items():
            started_at, seen_at = (round(1.8e9 + 60 * random.random(), 3) for _ in range(2))
            worker = WorkerUsage(name=name, slots=4, started_at=started_at, seen_at=seen_at)
            for _ in range(resolution.interval // 2):
                worker.add_outcome("succeeded", run_time := random.lognormvariate(-1.5, 1))
                worker.slot_seconds += run_time
            bucket.workers[worker_id] = worker
        size += len(bucket.encode()) * resolution.retention // resolution.interval
    assert 4000 < size / workers < 6000
