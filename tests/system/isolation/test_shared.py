"""One tenant's jobs neither close a shared rate, nor erase the history."""

from __future__ import annotations

import pytest

from celery_strategies import Client, JobSelector, limit, settle_cost


@pytest.mark.parametrize(("rate", "bound"), [("100/s", 360_010), ("5000/d", 5010)])
def test_a_cost_beyond_the_bound_fails_its_job_alone(app, make_worker, clock, rate, bound):
    done = []

    @app.task(shared=False)
    @limit(rate=rate, burst=10, cost=lambda tokens: tokens)
    def complete(tokens):
        done.append(tokens)

    refused = complete.delay(bound + 1)
    complete.delay(bound)
    make_worker().drain()
    assert done == [bound]
    assert f"at most {bound:,}" in Client(app).get_job(refused.id).failure.reason


@pytest.mark.parametrize(
    ("declared", "configured", "bound"),
    [
        ("1000/m", {"rate": "10000/d"}, 1 + 10_000),
        ("10000/d", {"rate": "10/m"}, 1 + 600),
        ("10000/d", {"to": 5}, 1 + 10_000),
    ],
)
def test_the_bound_follows_a_rate_in_the_settings(app, make_worker, declared, configured, bound):
    @app.task(shared=False)
    @limit(rate=declared, name="mails", cost=lambda count: count)
    def send_mails(count): ...

    refused = send_mails.delay(bound + 1)
    make_worker(strategies_limits={"tasks": {"mails": configured}}).drain()
    assert f"at most {bound:,}" in Client(app).get_job(refused.id).failure.reason


def test_a_settled_cost_is_charged_up_to_the_bound(app, make_worker, clock, caplog):
    @app.task(shared=False, ignore_result=False)
    @limit(rate="100/s", cost=1)
    def complete():
        settle_cost(10**9)

    results, worker = [complete.delay(), complete.delay()], make_worker()
    worker.run_for(clock, 3590, interval=3590)
    assert [result.state for result in results] == ["SUCCESS", "PENDING"]
    assert "charging 360001 instead" in caplog.text
    worker.run_for(clock, 20, interval=20)
    assert results[1].state == "SUCCESS"


def test_a_fixed_cost_has_no_bound(app, make_worker):
    @app.task(shared=False, ignore_result=False)
    @limit(rate="1/h", cost=24)
    def daily(): ...

    result = daily.delay()
    make_worker().drain()
    assert result.state == "SUCCESS"


def test_a_flood_erases_only_its_own_history(app, make_worker, send):
    worker, client = (
        make_worker(strategies_fair_share=True, strategies_history=5),
        Client(app),
    )
    send("x", tenant="acme", task_id="cancelled", countdown=3600)
    send("x", tenant="bolt", task_id="b")
    worker.drain()
    client.cancel("cancelled")
    for number in range(9):
        send("x", tenant="acme", task_id=f"a{number}")
    worker.drain()
    send("x", tenant="coil", task_id="c")
    worker.drain()
    assert [job.id for job in client.list_jobs().jobs] == ["c", "a8", "a7", "a6", "b"]


def test_an_active_tenant_has_a_history_among_many_quiet_ones(app, make_worker, send):
    worker = make_worker(strategies_fair_share=True, strategies_history=50)
    for number in range(50):
        send("x", tenant=f"t{number}")
    worker.drain()
    send("a b c d e f g", tenant="acme")
    worker.drain()
    assert len(Client(app).list_jobs(JobSelector(tenant="acme")).jobs) == 7
