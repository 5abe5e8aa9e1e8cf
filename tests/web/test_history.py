"""The dashboard's time series and fair shares."""

from __future__ import annotations

import shutil
import sqlite3
from contextlib import closing
from dataclasses import replace

import pytest

from celery_strategies.admin.collect import collect_snapshot
from celery_strategies.admin.snapshot import Activity, Stats
from celery_strategies.web.history import MAX_TENANTS, PERIODS, History, Point, Sample, Subject
from celery_strategies.web.samples import SampleBuilder

START = 1_000_000_020
JOBS = Subject("jobs")


@pytest.fixture
def history(tmp_path) -> History:
    return History(str(tmp_path / "history.db"))


@pytest.fixture
def record(app, store, history):
    """Record snapshots, given as (seconds, succeeded so far or None without a worker), and return the throughputs."""

    def record(*readings: tuple[int, int | None], subject: Subject = JOBS) -> list[float | None]:
        snapshot, builder = collect_snapshot(app, store), SampleBuilder()
        for seconds, succeeded in readings:
            recent = None if succeeded is None else Stats()
            activity = Activity(Stats(succeeded or 0), recent, None)
            queues = {"jobs": replace(snapshot.queues["jobs"], activity=activity)}
            now = START + seconds
            samples = builder.build(replace(snapshot, now_ms=1000 * now, queues=queues))
            history.add_samples(now, samples)
        return [point.throughput for point in history.get_points(subject, PERIODS["10 min"], now)]

    return record


def test_each_period_has_its_own_resolution_and_retention(history):
    for seconds in range(0, 1200, 20):
        history.add_samples(START + seconds, {JOBS: Sample(seconds // 60, 1, 0.5)})
    assert len(history.get_points(JOBS, PERIODS["10 min"], START)) in range(30, 35)
    minutes = history.get_points(JOBS, PERIODS["2 h"], START + 1200)
    assert minutes == [Point(START + 60 * minute, minute, 1, 0.5) for minute in range(20)]


@pytest.mark.parametrize("subject", [JOBS, Subject()], ids=["queue", "broker"])
def test_throughput_is_the_difference_between_samples(record, subject):
    assert record((0, 1000), (5, 1010), (15, 1060), (20, 1060), subject=subject) == [None, 2, 5, 0]


def test_throughput_is_unknown_without_a_worker(record):
    assert record((0, None), (5, None), (10, 5)) == [None, None, 1]


def test_throughput_is_unknown_when_the_counters_are_reset(record):
    assert record((0, 100), (5, 105), (10, 0), (15, 5)) == [None, 1, None, 1]


def test_the_time_in_which_the_dashboard_was_down_is_a_gap(record, history):
    record((0, 0), (5, 5))
    assert record((60, 900), (65, 905)) == [None, 1, None, None, 1]
    points = history.get_points(JOBS, PERIODS["10 min"], START)
    assert [point.waiting for point in points] == [0, 0, None, 0, 0]


def test_unused_fair_share_goes_to_other_tenants(app, store, send, make_worker):
    worker = make_worker(slots=9, strategies_fair_share=True)
    send("a", "jobs", "work", 600, tenant="small")
    send(" ".join("b" * 12), "jobs", "work", 600, tenant="heavy", weight=3)
    send(" ".join("c" * 12), "jobs", "work", 600, tenant="light")
    worker.drain()
    assert collect_snapshot(app, store).get_queue("jobs").fair_shares == {
        "small": 1,
        "heavy": 6,
        "light": 2,
    }


@pytest.mark.parametrize("period", PERIODS.values(), ids=PERIODS)
def test_every_period_keeps_the_peaks(history, period):
    for seconds in range(30):
        calm = Sample(1, 1, 2.0, seconds=1, attempts=1)
        sample = calm._replace(attempts=40, failed=10) if 10 <= seconds < 15 else calm
        if seconds == 12:
            sample = sample._replace(waiting=500, running=8, latency=178.0)
        history.add_samples(START + seconds, {JOBS: sample})
    _, *columns, means, _ = zip(*history.get_points(JOBS, period, START + 30), strict=True)
    assert [max(column) for column in columns] == [500, 8, 178, 40, 10]
    assert sum(means) / len(means) == 7.5


def test_a_file_without_peaks_shows_its_averages_and_is_continued(history):
    history.add_samples(START, {JOBS: Sample(2, 1, 10.0)})
    history.add_samples(START + 1, {JOBS: Sample(4, 1, 20.0)})
    with closing(sqlite3.connect(history.path)) as database:
        database.execute("DROP TABLE peaks")
    reopened = History(history.path)
    reopened.add_samples(START + 60, {JOBS: Sample(9, 1, 30.0)})
    points = reopened.get_points(JOBS, PERIODS["2 h"], START + 60)
    assert points == [Point(START, 3, 1, 15), Point(START + 60, 9, 1, 30)]


def test_tenants_that_come_and_go_do_not_fill_the_file(history):
    for second in range(61):
        samples = {Subject("jobs", f"{second}-{number}"): Sample(1, 0) for number in range(50)}
        history.add_samples(START + second, {**samples, Subject("jobs", "acme"): Sample(0, 3)})
    with history.open_transaction() as database:
        for table in ("points", "peaks"):
            counts = database.execute(f"SELECT count(*) FROM {table} GROUP BY resolution, time")
            assert max(counts) == (MAX_TENANTS,)
    assert len(history.get_points(Subject("jobs", "acme"), PERIODS["10 min"], START)) == 13


@pytest.mark.parametrize("fault", ["no folder", "not a database", "folder removed"])
def test_a_dashboard_that_cannot_write_its_history_keeps_it_in_memory(
    build_client, send, tmp_path, fault
):
    path = tmp_path / "data" / "history.db"
    if fault != "no folder":
        path.parent.mkdir()
    if fault == "not a database":
        path.write_text("Some other file. " * 100)
    send("a")
    client = build_client(history_path=str(path))
    if fault == "folder removed":
        shutil.rmtree(path.parent)
    for page in ("", "queue?name=jobs", "tenants"):
        assert f"The history cannot be written to {path}" in client.read(page)
    now = client.dashboard.sampler.get_snapshot().now_ms // 1000
    assert client.dashboard.history.get_points(JOBS, PERIODS["10 min"], now)[0].waiting == 1
