"""What Kombu and Celery forget after a time lasts as long as the jobs that depend on it."""

from __future__ import annotations

import time
from dataclasses import replace

import pytest
from kombu import Connection

from celery_strategies.broker.connect import Broker
from tests.broker.fleet import FAIR, Fleet

DAY = 86_400


@pytest.mark.parametrize(
    "has_heartbeat", [False, True], ids=["after the fetch", "after a heartbeat"]
)
def test_kombu_restores_no_job_before_the_lease_has_expired(fleet: Fleet, has_heartbeat):
    fleet.heartbeat("worker", stale_after=60)
    fleet.publish("a*1")
    fleet.fetch()
    if has_heartbeat:
        fleet.heartbeat("worker", stale_after=60)
    # A negative timeout makes Kombu act as it would that many seconds later.
    for seconds_later, restored in ((50, 0), (70, 1)):
        connection = Connection(
            fleet.redis.url, transport_options={"visibility_timeout": -seconds_later}
        )
        Broker([connection]).restore_stock_messages(timeout=5)
        assert fleet.client.llen("jobs") == restored


@pytest.mark.parametrize("is_retry", [False, True], ids=["eta", "retry in a sequence"])
def test_a_revoke_is_kept_until_the_last_scheduled_job_is_due(fleet: Fleet, is_retry):
    fleet.store.set_queue_options("jobs", replace(FAIR, ordered=True))
    fleet.publish("a*1")
    fleet.fetch()
    fleet.slots["a1"].schedule(DAY * 1000, keep_position=is_retry)
    fleet.store.add_revoked(["a1"], 60, 100, ["jobs"])
    fleet.store.add_revoked(["a1", "learned later"], 60, 100)
    assert dict(fleet.client.zrange("strategies:revoked", 0, -1, withscores=True)) == {
        "learned later": pytest.approx(time.time() + 60, abs=5),
        "a1": pytest.approx(time.time() + DAY + 60, abs=5),
    }
    assert fleet.client.ttl("strategies:revoked") == -1


@pytest.mark.parametrize("worker_stops", [False, True], ids=["next fetch", "shutdown"])
def test_a_job_that_was_acked_early_is_not_delivered_again_if_its_final_ack_is_lost(
    fleet: Fleet, worker_stops
):
    fleet.publish("a*1")
    fleet.fetch()
    slot = fleet.slots["a1"]
    assert fleet.store.ack_early(slot.pop_tag())
    if worker_stops:
        assert fleet.store.unregister("worker", stages={}) == (0, 0)
    else:
        assert fleet.store.fetch("worker", slot.index, slot.queues).message is None
