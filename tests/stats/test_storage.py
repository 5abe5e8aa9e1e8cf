"""The ledger of usage: exact sums, bounded memory, and counters that never decrease."""

from __future__ import annotations

import itertools
import math
from random import Random

import pytest

from celery_strategies.broker.connection import ResponseError
from celery_strategies.broker.constants import MAX_USAGE_NAMES, REPORTS_PER_FOLD
from celery_strategies.broker.operations import queries
from celery_strategies.broker.usage import storage
from celery_strategies.broker.usage.encoding import encode_report
from celery_strategies.broker.usage.ledger import (
    MAX_COUNTED_TENANTS,
    RESOLUTIONS,
    Counters,
    Timeline,
)
from celery_strategies.broker.usage.models import MAX_PERIOD, Stats, Usage, UsageByTenant
from tests.broker.fleet import FAIR, Fleet


def build_report(seconds_by_tenant, end=0, length=0):
    """Return a report with one start for each tenant."""
    tenants = {name: Usage(seconds, 1) for name, seconds in seconds_by_tenant.items()}
    return UsageByTenant(end - length, end, tenants)


def draw_light_tenants(random, count=40):
    """Return a second of 100,000 tenants that share ten slots."""
    return {f"customer-{name}": 10 / count for name in random.sample(range(100_000), count)}


class Ledger:
    """Send reports for the queue ``jobs`` as a worker does, and read the result."""

    def __init__(self, fleet: Fleet) -> None:
        self.store, self.numbers = fleet.store, itertools.count(1)

    def send(self, report, fold=True):
        reports = {"jobs": encode_report(report)}
        to_fold = storage.send_reports(self.store, "worker", next(self.numbers), reports)
        if to_fold and fold:
            self.fold()
        return to_fold

    def fold(self):
        list(storage.fold_reports(self.store, "jobs"))
        assert not self.store.connection.execute("LLEN", self.store.keys.usage("jobs")[1])

    def read(self, period=300):
        return storage.get_usage(self.store, "jobs", queries.get_time(self.store), period)


@pytest.fixture
def ledger(fleet: Fleet) -> Ledger:
    return Ledger(fleet)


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
    counters, steady = Counters(), {f"steady-{number}": 1 for number in range(60)}
    times = [*range(0, 21 * 86_400, 3600), *range(21 * 86_400, 21 * 86_400 + 900)]
    for previous, now in itertools.pairwise(times):
        counters.add(build_report(dict.fromkeys(steady, now - previous), now))
    for second in range(1, 31):
        counters.add(build_report({**steady, "whale": 60}, times[-1] + second))
    figures = counters.figures
    assert len(figures.tenants) == MAX_COUNTED_TENANTS
    assert figures.tenants["whale"].slot_seconds >= 10 * 60  # It has taken at most 20 s.
    assert figures.total.slot_seconds == 60 * times[-1] + 30 * 120


def test_similar_tenants_do_not_take_each_others_counters():
    counters, random, ever_named = Counters(), Random(1), set()
    for second in range(1000):
        counters.add(build_report(draw_light_tenants(random), second))
        ever_named.update(counters.figures.tenants)
    assert len(ever_named) == MAX_COUNTED_TENANTS


def test_a_tenant_that_becomes_heavy_late_in_an_hour_is_named_in_that_hour():
    timeline, steady = Timeline(RESOLUTIONS[-1]), {f"steady-{number}": 1 for number in range(50)}
    timeline.add(build_report(dict.fromkeys(steady, 3000), 3000))
    for second in range(3001, 3600):
        timeline.add(build_report({**steady, "whale": 50}, second))
    [hour] = timeline.get_intervals(0, 3599.999, 0)
    assert next(iter(hour.tenants)) == "whale"
    assert hour.total.slot_seconds == 50 * 3000 + 599 * 100
    assert 599 * 50 - hour.tenants["whale"].slot_seconds <= hour.total.slot_seconds / 51


def test_no_counter_decreases_and_the_increases_add_up_while_tenants_come_and_go(ledger, clock):
    random, before, ever_named = Random(1), ledger.read().counters, set()
    for step in range(150):
        clock.advance(20)
        report = build_report({**draw_light_tenants(random, 60), f"whale-{step // 3}": 100 / 3})
        ledger.send(report)
        after = ledger.read().counters
        pairs = [(before.tenants.get(name, Usage()), new) for name, new in after.tenants.items()]
        pairs.append((before.others, after.others))
        assert all(new.slot_seconds >= old.slot_seconds for old, new in pairs)
        assert sum(new.starts - old.starts for old, new in pairs) == 61
        assert after.total.starts == 61 * (step + 1)
        before = after
        ever_named.update(after.tenants)
    assert {f"whale-{number}" for number in range(50)} <= ever_named


def test_the_wait_of_a_light_tenant_shows_among_the_others(ledger):
    report = build_report({f"heavy-{number}": 10 for number in range(MAX_USAGE_NAMES)})
    report.tenants["light"] = Usage()
    report.tenants["light"].add_start(3600)
    ledger.send(report)
    counters, intervals = ledger.read()
    assert counters.others.mean_wait == intervals[-1].others.mean_wait == 3600


@pytest.mark.slow
def test_a_day_with_100_000_tenants_takes_bounded_memory_and_names_last_nights_whale(
    ledger, fleet, clock
):
    random, sizes = Random(1), []
    delays = [3600] * 24 + [600] * 12 + [12] * (4 * REPORTS_PER_FOLD - 5)
    for step, delay in enumerate(delays):
        clock.advance(delay)
        tenants = {name: Usage(random.random()) for name in draw_light_tenants(random, 60)}
        for usage in tenants.values():
            for _ in range(20):
                usage.add_start(random.lognormvariate(0, 2))
        whale = {"whale": Usage(3600)} if step == 12 else {}
        waits = [usage.waits for usage in tenants.values()]
        tasks = {f"proj.task{n}": Stats(20, runtimes=waits[n]) for n in range(10)}
        ledger.send(UsageByTenant(tenants={**tenants, **whale}, tasks=tasks))
        sizes.append(
            sum(fleet.client.memory_usage(key, 0) or 0 for key in fleet.store.keys.usage("jobs"))
        )
    assert max(sizes) < 100_000, max(sizes)
    day = UsageByTenant.add_up(ledger.read(MAX_PERIOD).intervals)
    assert next(iter(day.tenants.items())) == ("whale", Usage(3600))
    assert "whale" not in UsageByTenant.add_up(ledger.read(7200).intervals).tenants


def test_a_late_report_is_spread_over_the_time_that_it_covers(ledger, clock):
    clock.advance(90 - clock.time() % 60)
    ledger.send(build_report({"acme": 2 * 180}, length=180))
    intervals = ledger.read().intervals
    assert [each.get_mean_slots(each.total) for each in intervals] == pytest.approx([2] * 4)
    assert [each.total.starts for each in intervals] == [0, 0, 0, 1]


@pytest.mark.parametrize("steps", range(1, 6))
def test_of_two_workers_that_fold_at_once_only_one_succeeds(ledger, fleet, steps):
    ledger.send(build_report({"acme": 1}))
    slow = storage.fold_reports(fleet.store, "jobs")
    for _ in range(steps):
        next(slow)
    ledger.fold()
    ledger.fold()  # Nothing is left.
    ledger.send(build_report({"acme": 2}))
    list(slow)
    assert ledger.read().counters.total == Usage(3, 2)


def test_a_fold_between_two_commands_of_a_reader_changes_nothing(ledger, fleet, monkeypatch):
    ledger.send(build_report({"acme": 1}))
    connection, pipeline = fleet.store.connection, fleet.store.connection.pipeline

    def fold_after_the_first(first, *rest):
        monkeypatch.setattr(connection, "pipeline", pipeline)
        replies = pipeline(first)
        ledger.fold()
        return replies + pipeline(*rest)

    monkeypatch.setattr(connection, "pipeline", fold_after_the_first)
    assert storage.get_usage(fleet.store, "jobs", 0, 300).counters.total == Usage(1, 1)


def test_the_list_of_reports_is_bounded_even_if_no_worker_folds_it(ledger, fleet):
    requests = [bool(ledger.send(build_report({"acme": 1}), fold=False)) for _ in range(330)]
    assert requests == ([False] * 15 + [True]) * 20 + [True] * 10
    assert ledger.read().counters.total.starts == 320
    assert "Dropping usage figures of queue jobs" in fleet.heartbeat("worker").problems[0]


def test_failures_of_many_tenants_are_summed_beyond_fifty_names(ledger, fleet):
    fleet.store.set_queue_options("jobs", FAIR)
    for tenant in ["".join(each) for each in itertools.product("abcdefgh", repeat=2)] + ["aa"]:
        fleet.publish(f"{tenant}*1")
        slot = fleet.slot()
        slot.fetch()
        fleet.store.fail_job(slot.pop_tag(), "a reason")
    assert fleet.client.hlen("strategies:{jobs}:usage_failures") == MAX_USAGE_NAMES + 1
    before = ledger.read().counters
    assert (before.total.failures, before.tenants["aa"].failures) == (65, 2)
    ledger.send(build_report({}))
    assert ledger.read().counters == before


@pytest.mark.parametrize("name", ["usage", "usage_reports", "usage_failures", "stats"])
def test_a_foreign_value_is_named_to_readers(ledger, fleet, name):
    fleet.client.set(f"strategies:{{jobs}}:{name}", "foreign")
    with pytest.raises(ResponseError, match=f"{name} has the wrong type"):
        ledger.read()
    fleet.client.delete("strategies:{jobs}:usage")  # The scripts move the others aside.
    for _ in range(2 * REPORTS_PER_FOLD):
        ledger.send(build_report({"acme": 1}))
    assert ledger.read().counters.total.starts == 2 * REPORTS_PER_FOLD


def test_damaged_figures_are_logged_and_dropped(ledger, fleet, caplog):
    fleet.client.hset("strategies:{jobs}:usage", mapping={"counters": "x", "60": "x"})
    fleet.client.rpush("strategies:{jobs}:usage_reports", "x", "1\n\nx", "1\n[1]\n")
    ledger.send(build_report({"acme": 1}))
    ledger.fold()
    assert caplog.text.count("Ignoring invalid usage figures in the key strategies:{jobs}") == 5
    caplog.clear()
    assert (ledger.read().counters.total, caplog.text) == (Usage(1, 1), "")


def test_a_refused_read_is_an_error_and_not_an_empty_ledger(fleet, monkeypatch):
    refusals = [ResponseError("NOPERM")] * 5
    monkeypatch.setattr(fleet.store.connection, "pipeline", lambda *_: refusals)
    with pytest.raises(ResponseError, match="NOPERM"):
        list(storage.fold_reports(fleet.store, "jobs"))


def test_a_full_redis_still_records_and_shows_who_has_filled_it(ledger, fleet):
    fleet.client.config_set("maxmemory", 1)
    try:
        for _ in range(REPORTS_PER_FOLD + 1):
            ledger.send(build_report({"acme": 1}))
        assert ledger.read().counters.tenants["acme"].starts == REPORTS_PER_FOLD + 1
    finally:
        fleet.client.config_set("maxmemory", 0)


def test_the_ledgers_of_many_queues_on_a_small_server_keep_totals_and_fewer_names(
    ledger, fleet, clock, monkeypatch
):
    monkeypatch.setattr(fleet.store, "get_maxmemory", lambda: 25_000_000)
    fleet.client.zadd(fleet.store.keys.usage_queues, {f"q{n}": 2**50 for n in range(199)})
    random = Random(1)
    for _ in range(24):
        clock.advance(3500)
        seconds = {name: random.random() for name in draw_light_tenants(random, 20)}
        ledger.send(build_report({**seconds, "whale": 100}))
        ledger.fold()
    key = fleet.store.keys.usage("jobs")[0]
    assert sum(fleet.client.hstrlen(key, field) for field in fleet.client.hkeys(key)) < 5100
    intervals = ledger.read(MAX_PERIOD).intervals
    assert sum(len(each.tenants) for each in intervals) < 24 * 15
    day = UsageByTenant.add_up(intervals)
    assert (day.total.starts, day.tenants["whale"].starts) == (24 * 21, 24)


@pytest.mark.parametrize(
    ("resolution", "names"), list(zip(RESOLUTIONS, (100, 21, 21), strict=True))
)
def test_older_intervals_keep_the_busiest_tasks_and_the_total(resolution, names):
    timeline, now = Timeline(resolution), resolution.interval
    timeline.add(UsageByTenant(tasks={f"task{n}": Stats(succeeded=n) for n in range(1, 101)}))
    ended, _ = Timeline.decode(resolution, timeline.encode(now)).get_intervals(0, now, 0)
    assert (len(ended.tasks), ended.tasks["task100"].succeeded) == (names, 100)
    assert Stats.add_up(ended.tasks.values()).succeeded == 5050
