"""A large backlog neither hides other jobs nor makes a fetch more expensive."""

from __future__ import annotations

from dataclasses import replace

from celery_strategies.settings import LimitRule
from tests.broker.fleet import FAIR, Fleet, build_message


def test_a_tenant_at_its_cap_does_not_hide_the_job_behind_its_backlog(fleet: Fleet):
    fleet.store.set_queue_options("jobs", replace(FAIR, tenant_default_limit=LimitRule(1)))
    fleet.publish("a*1")
    assert fleet.fetch() == "a1"
    fleet.publish("a*500 b*1")
    fleet.classify()
    assert fleet.fetch(2) == "b1 ."


def test_a_fetch_runs_as_many_commands_with_a_large_backlog_as_with_a_small_one(
    fleet: Fleet, clock
):
    def count_commands(backlog: int) -> int:
        """Serve 50 tenants that are queued behind the backlog of another."""
        clock.flush_redis()
        fleet.heartbeat("worker")
        fleet.store.set_queue_options("jobs", FAIR)
        fleet.client.lpush("jobs", *[build_message("whale", "whale")] * backlog)
        fleet.client.lpush("jobs", *[build_message(str(n), str(n)) for n in range(50)])
        fleet.classify()
        slot = fleet.slot()
        before = fleet.client.info("stats")["total_commands_processed"]
        assert {slot.fetch() for _ in range(51)} == {"whale", *map(str, range(50))}
        return fleet.client.info("stats")["total_commands_processed"] - before

    small = count_commands(200)
    assert count_commands(20_000) <= 1.1 * small
