"""The keys that live for hours or days level off too. The soak benchmark is too short to show that."""

from __future__ import annotations

import pytest

from celery_strategies import Client, JobSelector, limit
from tests.support.expiries import age_keys, read_lifetimes

HOUR = 3600


@pytest.mark.slow
def test_the_number_of_expiring_keys_is_the_same_after_two_days_and_after_three(
    app, redis, clock, send, make_worker
):
    """Each hour has a deploy, a new tenant, a new key of a limit, a failure, a retry, a revoke and a cancel."""

    @app.task(name="call", shared=False)
    @limit(rate="1/h", key=lambda account: account)
    def call(account): ...

    clock.advance(HOUR - clock.time() % HOUR)
    counts = []
    for hour in range(72):
        worker = make_worker(strategies_fair_share=True, strategies_history=5)
        tenant = f"tenant{hour}"
        send("a", tenant=tenant)
        send("b", "jobs", "fail", tenant=tenant)
        send("c", "jobs", "again", 1, tenant=tenant)
        send("d", tenant=tenant, countdown=60, task_id=f"mistake{hour}")
        call.delay(hour)
        worker.control("revoke", task_id=f"unknown{hour}")
        worker.drain()
        Client(app).cancel(JobSelector(ids=[f"mistake{hour}"]))
        worker.run_for(clock, 2)
        worker.stop()
        worker.close()
        if hour % 24 == 23:
            counts.append({kind: len(keys) for kind, keys in read_lifetimes(redis.client).items()})
        clock.advance(HOUR - 2)
        age_keys(redis.client, HOUR)
    _, second_day, third_day = counts
    assert second_day["usage:3600"] >= 24
    assert third_day == second_day
