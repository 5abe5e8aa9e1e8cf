"""What Kombu and Celery forget after a time lasts as long as the jobs that depend on it."""

from __future__ import annotations

import json
from dataclasses import replace

import pytest
from kombu import Connection

from celery_strategies.broker.connect import Broker
from celery_strategies.broker.constants import SENT_AT_PROPERTY
from tests.broker.fleet import FAIR, Fleet, build_message

DAY = 86_400


def test_kombu_restores_no_job_that_one_of_our_workers_holds(fleet: Fleet):
    fleet.publish("a*1")
    fleet.fetch()
    # A negative timeout makes Kombu act as it would that many seconds later.
    connection = Connection(fleet.redis.url, transport_options={"visibility_timeout": -DAY})
    Broker([connection]).restore_stock_messages(timeout=5)
    assert fleet.client.llen("jobs") == 0


@pytest.mark.parametrize("is_retry", [False, True], ids=["eta", "retry in a sequence"])
def test_a_revoked_job_stays_cancelled_when_its_id_is_forgotten(fleet: Fleet, clock, is_retry):
    fleet.store.set_queue_options("jobs", replace(FAIR, ordered=True))
    fleet.publish("a*1")
    fleet.fetch()
    fleet.slots["a1"].schedule(400 * DAY * 1000, keep_position=is_retry)
    fleet.store.revoke(["a1"])
    assert fleet.client.ttl("strategies:revoked") == -1
    clock.advance(400 * DAY + 1)
    fleet.heartbeat("worker")
    fleet.store.maintain_queues([])
    fleet.store.promote_scheduled(["jobs"])
    assert not fleet.client.exists("strategies:revoked")
    assert fleet.drain() == ""
    assert fleet.store.claim_report(["jobs"], 1000).reference == b"a1"


def test_a_revoke_applies_only_to_a_message_that_was_published_before(fleet: Fleet, clock):
    fleet.store.revoke(["a1"])
    for offset in (-0.001, 0.001):
        envelope = json.loads(build_message("a1"))
        envelope["properties"][SENT_AT_PROPERTY] = clock.time() + offset
        fleet.client.lpush("jobs", json.dumps(envelope))
    clock.advance(29 * DAY)
    fleet.heartbeat("worker")
    fleet.store.maintain_queues([])
    slot = fleet.slot()
    assert [slot.held.is_cancelled for _ in iter(slot.fetch, None)] == [True, False]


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
