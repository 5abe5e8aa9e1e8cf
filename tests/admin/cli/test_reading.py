"""The commands' help, units and errors leave no reader stuck."""

from __future__ import annotations

import heapq

import pytest

from celery_strategies import limit, setup
from celery_strategies.admin.cli import COMMANDS, SECTIONS, jobs
from celery_strategies.admin.cli.tables import Rate, Seconds, lay_out
from celery_strategies.admin.formatting import (
    format_duration,
    format_rate,
    format_throughput,
    parse_duration,
)
from celery_strategies.admin.snapshot import Wait
from celery_strategies.settings import parse_limit_rule


@pytest.mark.parametrize("name", ["", *COMMANDS, *(f"jobs {name}" for name in jobs.jobs.commands)])
def test_help_fits_80_columns_and_cuts_nothing(command, name):
    _, *lines = command(f"{name} --help").splitlines()
    assert not [line for line in lines if len(line) > 80 or line.endswith("...")]
    assert name or {f"{heading}:" for heading in SECTIONS} <= set(lines)


def test_a_table_has_one_unit_of_time_and_one_of_rates():
    rows = [
        (Seconds(0.004), Seconds(180), Rate(0.1)),
        (Seconds(7200), Seconds(840, True), Rate(30)),
    ]
    assert list(lay_out(("mean", "wait", "rate"), rows, None)) == [
        "mean     wait      rate",
        "0.004 s  180 s     600/m",
        "7200 s   >= 840 s  2/m",
    ]
    rows = [(Seconds(0.0249), Seconds(0.089)), (Seconds(0.05), Seconds(0.3))]
    assert list(lay_out(("mean", "p95"), rows, None))[1:] == ["24.9 ms  89 ms", "50 ms    300 ms"]


def test_a_queue_without_jobs_has_no_wait():
    rows = [(Seconds.from_wait(Wait(600)),), (Seconds.from_wait(Wait(0)),)]
    assert list(lay_out(("wait",), rows, None)) == ["wait", "10 min", "-"]


@pytest.mark.parametrize("interval", [1e-7, 0.0007, 0.3, 7, 30, 4321, 86400, 777_777])
def test_each_rate_that_is_printed_is_accepted(interval):
    def parse(rate):
        return parse_limit_rule("limit", {"rate": rate}).interval_ms / 1000

    assert parse(format_rate(interval)) == pytest.approx(interval, rel=1e-4)
    assert parse(format_throughput(1 / interval)) == pytest.approx(interval, rel=0.5)
    assert parse_duration(format_duration(interval)) == pytest.approx(interval, rel=0.25, abs=0.1)


@pytest.mark.parametrize(
    ("options", "call"),
    [
        ({}, "sync()"),
        ({"args": (1,)}, "sync(1)"),
        (
            {"args": [1, "a"], "kwargs": {"to": {"b": [2]}, "c": "(: "}},
            "sync(1, 'a', to={'b': [2]}, c='(: ')",
        ),
        ({"kwargs": {"text": "it's 'x': 1", "n": 1}}, r"sync(text='it\'s \'x\': 1', n=1)"),
        ({"args": [1], "argsrepr": "hidden"}, "hidden {}"),
    ],
)
def test_arguments_read_as_a_call(app, command, options, call):
    app.send_task("shop.sync", task_id="a", **options)
    assert f"arguments  {call}\n" in command("explain a")


def test_a_task_without_that_limit_says_how_to_limit_it(app, command):
    assert "@limit" in command("set-limit --task work --to 1", exit_code=1)
    limit(to=2, name="crm")(app.tasks["add"])
    assert "its limits: crm" in command("set-limit --task add --to 1", exit_code=1)


def test_a_change_by_a_short_id_asks_for_the_whole_one(app, command):
    assert "whole id" in command(f"jobs cancel {app.send_task('work').id[:8]} -f", exit_code=1)


def test_simulate_replays_the_queues_with_their_own_workers_apart(app, command, tmp_path):
    setup(app)
    rows = ["submit_s,tenant,queue,run_s,wait_s"]
    for queue, slots in (("jobs", 5), ("services", 1)):
        free_at = [0] * slots
        for sent_at, tenant in [(0, "acme")] * 200 + [(second, "bolt") for second in range(1, 21)]:
            start = max(sent_at, heapq.heappop(free_at))
            heapq.heappush(free_at, start + 1)
            rows.append(f"{sent_at},{tenant},{queue},1,{start - sent_at}")
    (path := tmp_path / "jobs.csv").write_text("\n".join(rows))
    assert "--queues jobs --slots N" in command(f"simulate {path} --slots 6")
    assert "1 tenant would gain" in command(f"simulate {path} --queues services --slots 1")
    assert "did you mean services" in command(
        f"simulate {path} --queues service --slots 1", exit_code=1
    )
