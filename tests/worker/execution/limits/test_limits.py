"""Limits across several workers and queues."""

from __future__ import annotations

import re

import pytest


def test_concurrency_limit_applies_across_workers_and_queues(app, send, make_worker, log):
    app.conf.strategies_limits = {"tasks": {"late": {"to": 2}}}
    workers = [make_worker(queue, slots=2) for queue in ("jobs", "alerts")]
    for name in "abcdef":
        send(name, "jobs" if name in "ace" else "alerts", "late", 60)
    for worker in workers:
        worker.step()
    running = []
    for _ in range(6):
        for worker in workers * 2:  # An ack in the second worker may free capacity for the first.
            worker.drain()
        jobs = [(worker, slot) for worker in workers for slot in worker.busy_slots]
        running.append(len(jobs))
        worker, slot = jobs[0]
        worker.finish(slot)
    assert running == [2, 2, 2, 2, 2, 1]
    assert sorted(log.read()) == [f"{name}{end}" for name in "abcdef" for end in ("", " done")]


def test_rate_limit_applies_across_workers_and_is_reached(app, clock, send, make_worker, log):
    app.conf.strategies_limits = {"tasks": {"work": {"rate": "50/s"}}}
    workers = [make_worker(queue, slots=2) for queue in ("jobs", "alerts")]
    for queue in ("jobs", "alerts"):
        send(f"{queue} " * 15, queue)
    started = []
    for _ in range(10):
        for worker in workers * 2:
            worker.drain()
        started.append(len(log.read()))
        clock.advance(0.041)
    # A burst that is worth 0.1 s, and then two jobs for every 40 ms.
    assert started == list(range(6, 26, 2))
    assert set(log.read()) == {"jobs", "alerts"}


def test_a_queue_and_a_tenant_have_limits(app, send, make_worker, log):
    app.conf.strategies_limits = {"tenants": {"whale": {"to": 1}}, "queues": {"alerts": {"to": 2}}}
    send("w1 w2 w3", "jobs", "work", 30, tenant="whale")
    send("q1 q2 q3", "alerts", "work", 100)
    send("m1 m2", "jobs", "work", 30, tenant="minnow")
    make_worker("alerts,jobs", slots=6).drain()
    assert sorted(log.read()) == ["m1", "m2", "q1", "q2", "w1"]


def test_a_limit_changes_while_jobs_wait(app, send, make_worker, log, command):
    worker = make_worker(slots=5, strategies_limits={"tasks": {"work": {"to": 1}}})
    send("a b c d", "jobs", "work", 100)
    worker.drain()
    assert re.search("^work +1 +1 +3$", command("limits"), re.MULTILINE)
    assert log.read() == ["a"]
    command("set-limit --task work --to 3")
    worker.drain()
    assert log.read() == ["a", "b", "c"]
    assert (
        "must be an integer of at least 1"
        in worker.control("set_limit", task="work", to=0)["error"]
    )
    worker.control("set_limit", queue="jobs", rate="1/h")
    assert re.search("^jobs +1/h", command("limits"), re.MULTILINE)
    worker.control("set_limit", task="work", to=4)
    worker.drain()
    assert log.read() == ["a", "b", "c", "d"]  # The fourth job uses up the rate.
    last = app.tasks["work"].delay("e")
    assert "jobs is at its limit of 1/h, and allows the next start in 60 min" in command(
        f"explain {last.id}"
    )


def test_a_retry_keeps_the_order_of_its_group(app, clock, make_worker, log):
    worker = make_worker(slots=4, strategies_group_mode="fifo")
    for name in ("a1", "a2", "b1"):
        headers = {"group_key": name[0]}
        app.tasks["again"].apply_async((name, 2 if name == "a1" else 0), headers=headers)
    worker.run_for(clock, 2)
    assert log.read() == ["a1", "b1", "a1", "a1", "a2"]


def test_throttled_job_starts_as_soon_as_capacity_is_released(app, clock, send, make_worker, log):
    """No time passes, and no sidecar runs."""
    app.conf.strategies_limits = {"tasks": {"work": {"to": 1}}}
    first, second = make_worker("jobs"), make_worker("alerts")
    send("a", "jobs", "work", 60)
    send("b", "alerts")
    first.drain()
    second.drain()
    assert log.read() == ["a"]
    first.finish()
    first.step()
    second.step()
    assert log.read() == ["a", "b"]


@pytest.mark.slow
def test_limit_is_enforced_while_threads_apply_control_commands(app, send, start_worker, log):
    app.conf.strategies_limits = {"tasks": {"late": {"to": 1}}}
    start_worker("jobs", slots=8, pool="threads")
    for number in range(100):
        send(f"job{number}", task="late")
        if number % 10 == 0:
            app.control.rate_limit("rated", "20/s")  # Makes every slot reload its task settings.
    entries = log.wait(200)
    # Each job finishes before the next one starts.
    assert [f"{entry} done" for entry in entries[::2]] == entries[1::2]


def test_a_busy_worker_with_rare_heartbeats_still_promotes_throttled_jobs(
    clock, make_worker, send, log, monkeypatch
):
    monkeypatch.setattr("time.monotonic", clock.time)
    monkeypatch.setattr("random.uniform", max)  # The first interval is a random part of the others.
    worker = make_worker(
        "jobs,bulk",
        strategies_heartbeat_interval=10,
        strategies_lease=40,
        strategies_fair_share=True,
        strategies_limits={"tenants": {"acme": {"rate": "2/s"}}},
    )
    sidecar = worker.create_sidecar()
    sidecar.run_duties()
    send("a " * 5, tenant="acme")
    send("bulk " * 20, "bulk")
    for _ in range(5):
        worker.step()
        worker.step()
        clock.advance(0.5)
        sidecar.run_duties()
    assert log.read() == ["a", "bulk"] * 5
