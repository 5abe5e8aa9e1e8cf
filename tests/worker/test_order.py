"""Job order: strategies, ranks, priorities and tenants.

All pools share the fetch script, so each case runs in only one or two of them.
"""

from __future__ import annotations

import pytest


@pytest.fixture
def backlog(send):
    """Two alerts, four reports and three emails, the last queue filled first."""
    send("e1 e2 e3", "emails")
    send("r1 r2 r3 r4", "reports")
    send("a1 a2", "alerts")


@pytest.mark.parametrize(
    ("strategy", "pool", "order"),
    [
        ("priority", "prefork", "a1 a2 r1 r2 r3 r4 e1 e2 e3"),
        ("round_robin", "threads", "a1 r1 e1 a2 r2 e2 r3 e3 r4"),
        ("max_len", "solo", "r1 r2 e1 a1 r3 e2 a2 r4 e3"),
        ("min_len", "prefork", "a1 a2 e1 e2 e3 r1 r2 r3 r4"),
    ],
)
def test_the_strategy_picks_the_next_queue(start_worker, backlog, log, strategy, pool, order):
    start_worker("alerts,reports,emails", pool=pool, strategies_strategy=strategy)
    assert log.wait(9) == order.split()


def test_ranks_override_the_order_of_the_queues_option(start_worker, backlog, log):
    ranks = {"reports": 1, "emails": 1}
    start_worker("alerts,reports,emails", strategies_ranks=ranks)
    assert log.wait(9) == ["r1", "r2", "r3", "r4", "e1", "e2", "e3", "a1", "a2"]


def test_command_line_overrides_the_settings(start_worker, backlog, log):
    start_worker(
        "alerts,reports,emails",
        *("--strategy", "priority", "--rank", "emails=0", "--rank", "reports=5"),
        strategies_strategy="round_robin",
        strategies_ranks={"alerts": 1, "reports": 0},
    )
    assert log.wait(9) == ["e1", "e2", "e3", "a1", "a2", "r1", "r2", "r3", "r4"]


def test_urgent_jobs_of_a_queue_go_first(app, send, start_worker, log):
    app.conf.update(strategies_priority_levels=3, strategies_default_priority=1)
    send("later", priority=2)
    send("unset")
    send("now", priority=0)
    send("other", "emails", priority=0)
    start_worker("jobs,emails")
    assert log.wait(4) == ["now", "unset", "later", "other"]


def test_kombus_own_priorities_need_no_settings(send, start_worker, log):
    send("late1 late2", priority=9)
    send("soon", priority=3)
    send("now", priority=0)
    start_worker()
    assert log.wait(4) == ["now", "soon", "late1", "late2"]


def test_tenants_take_turns_by_weight(app, send, start_worker, log):
    app.conf.strategies_fair_share = True
    send(" ".join(f"w{n}" for n in range(9)), tenant="whale")
    send("m0 m1 m2 m3", tenant="minnow", weight=2)
    start_worker()
    assert "".join(name[0] for name in log.wait(13)) == "mwmmwmwwwwwww"


@pytest.mark.parametrize("pool", ["prefork", "threads"])
def test_a_tenant_at_its_cap_leaves_slots_to_others(app, send, start_worker, log, pool):
    app.conf.strategies_fair_share = True
    app.conf.strategies_limits = {"tenants": {"whale": {"to": 1}}}
    send("w0", "jobs", "late", 2, tenant="whale")  # The second slot may need a second to start.
    send("w1", "jobs", "late", tenant="whale")
    send("m0", tenant="minnow")
    start_worker(slots=3, pool=pool)
    entries = log.wait(5)
    assert sorted(entries[:2]) == ["m0", "w0"]
    assert entries[2:] == ["w0 done", "w1", "w1 done"]
