"""Job order: strategies, ranks, priorities and tenants.

All pools share the fetch script, so the cases run on an in-process worker.
"""

from __future__ import annotations

import pytest

from tests.support.waiting import wait_until


@pytest.fixture
def backlog(send):
    """Two alerts, four reports and three emails, the last queue filled first."""
    send("e1 e2 e3", "emails")
    send("r1 r2 r3 r4", "reports")
    send("a1 a2", "alerts")


@pytest.mark.parametrize(
    ("strategy", "order"),
    [
        ("priority", "a1 a2 r1 r2 r3 r4 e1 e2 e3"),
        ("round_robin", "a1 r1 e1 a2 r2 e2 r3 e3 r4"),
        ("max_len", "r1 r2 e1 a1 r3 e2 a2 r4 e3"),
        ("min_len", "a1 a2 e1 e2 e3 r1 r2 r3 r4"),
    ],
)
def test_the_strategy_picks_the_next_queue(make_worker, backlog, log, strategy, order):
    make_worker("alerts,reports,emails", strategies_strategy=strategy).drain()
    assert log.read() == order.split()


def test_ranks_override_the_order_of_the_queues_option(make_worker, backlog, log):
    ranks = {"reports": 1, "emails": 1}
    make_worker("alerts,reports,emails", strategies_ranks=ranks).drain()
    assert log.read() == ["r1", "r2", "r3", "r4", "e1", "e2", "e3", "a1", "a2"]


def test_under_least_busy_a_rank_goes_first_and_the_other_queues_take_turns(
    make_worker, backlog, log
):
    settings = {"strategies_strategy": "least_busy", "strategies_ranks": {"emails": 1}}
    make_worker("alerts,reports,emails", **settings).drain()
    assert log.read() == ["e1", "e2", "e3", "a1", "r1", "a2", "r2", "r3", "r4"]


def test_command_line_overrides_the_settings(start_worker, backlog, log):
    start_worker(
        "alerts,reports,emails",
        *("--strategy", "priority", "--rank", "emails=0", "--rank", "reports=5"),
        strategies_strategy="round_robin",
        strategies_ranks={"alerts": 1, "reports": 0},
    )
    assert log.wait(9) == ["e1", "e2", "e3", "a1", "a2", "r1", "r2", "r3", "r4"]


def test_urgent_jobs_of_a_queue_go_first(app, send, make_worker, log):
    app.conf.update(strategies_priority_levels=3, strategies_default_priority=1)
    send("later", priority=2)
    send("unset")
    send("now", priority=0)
    send("other", "emails", priority=0)
    make_worker("jobs,emails").drain()
    assert log.read() == ["now", "unset", "later", "other"]


def test_kombus_own_priorities_need_no_settings(send, make_worker, log):
    send("late1 late2", priority=9)
    send("soon", priority=3)
    send("now", priority=0)
    make_worker().drain()
    assert log.read() == ["now", "soon", "late1", "late2"]


def test_tenants_take_turns_by_weight(app, send, make_worker, log):
    app.conf.strategies_fair_share = True
    send(" ".join(f"w{n}" for n in range(9)), tenant="whale")
    send("m0 m1 m2 m3", tenant="minnow", weight=2)
    make_worker().drain()
    assert "".join(name[0] for name in log.read()) == "mwmmwmwwwwwww"


def test_a_tenant_at_its_cap_leaves_slots_to_others(app, send, make_worker, log):
    app.conf.strategies_fair_share = True
    app.conf.strategies_limits = {"tenants": {"whale": {"to": 1}}}
    send("w0", "jobs", "late", 60, tenant="whale")
    send("w1", "jobs", "late", tenant="whale")
    send("m0", tenant="minnow")
    worker = make_worker(slots=3)
    worker.drain()
    assert log.read() == ["w0", "m0"]
    assert worker.busy_slots == [0]
    worker.finish(0)
    worker.drain()
    assert log.read()[2:] == ["w0 done", "w1", "w1 done"]


def test_long_jobs_and_a_flood_in_another_queue_do_not_shut_a_tenant_out(
    app, send, start_worker, log
):
    app.conf.strategies_fair_share = True
    start_worker(
        "jobs,bulk", "-c", "4", strategies_fair_share=True, strategies_strategy="least_busy"
    )
    for name in "xyz":
        send(name, "jobs", "work", 600, tenant=name)
    log.wait(3)
    send("flood " * 200, "bulk", "work", 0.2, tenant="flood")
    log.wait(4)
    send("q1 q2 q3", tenant="quiet")
    wait_until(lambda: "q3" in log.read(), "the quiet tenant's jobs start")
    assert log.read().count("flood") < 100
