"""What a slot holds: replies that are lost, calls that come late or twice, and messages as others write them."""

from __future__ import annotations

import json
from collections.abc import Callable

import pytest
from kombu import Connection
from redis.exceptions import ResponseError

from celery_strategies.broker.connect import open_channel
from celery_strategies.broker.keys import Limit, Queue
from tests.broker.fleet import FAIR, Fleet, message, name_of

JOBS = (Queue("jobs", "0"),)
both_kinds = pytest.mark.parametrize("tenants", [False, True], ids=["plain", "by tenant"])


def test_a_slot_that_did_not_hear_the_reply_gets_its_message_again(fleet: Fleet) -> None:
    fleet.publish("a*2")
    fetch = fleet.store.fetch
    first = fetch("worker", 1, "", "priority", JOBS)
    assert first
    assert fetch("worker", 1, "", "priority", JOBS) == first
    second = fetch("worker", 1, first.tag, "priority", JOBS)
    assert second
    assert second.tag != first.tag
    assert fetch("worker", 1, first.tag, "priority", JOBS) == second
    assert fetch("worker", 1, second.tag, "priority", JOBS) is None
    assert not fleet.client.exists("unacked", "unacked_index")


def test_a_call_that_comes_late_is_refused(fleet: Fleet) -> None:
    fleet.publish("a*1")
    assert fleet.store.fetch("worker", 1, "", "priority", [], call=5) is None
    with pytest.raises(ResponseError, match="LATE"):
        fleet.store.fetch("worker", 1, "", "priority", JOBS, call=4)
    assert fleet.store.fetch("worker", 1, "", "priority", JOBS, call=5)


def test_a_worker_has_to_beat_first(fleet: Fleet) -> None:
    fleet.publish("a*1")
    with pytest.raises(ResponseError, match="UNKNOWN"):
        fleet.slot(worker="stranger").fetch()
    assert fleet.fetch() == "a1"


@both_kinds
def test_the_bytes_of_a_message_never_change(fleet: Fleet, tenants: bool) -> None:
    queue = 'a b/{c}:"é"'
    if tenants:
        fleet.store.set_queue(queue, **FAIR, limits={"x": {"most": 1}})
    texts: list[bytes] = [
        b'{"body": "\\u00e9\xc3\xa9", "headers": null, "properties":{"delivery_tag":1}}',
        b'{"headers": [], "x": 1e400}',
        b'{"headers": {"fair_key": 1e3, "fair_weight": "x"}}',
        b'{"headers": {"fair_key": {"a": 1}, "fair_weight": -1}}',
        *(b"{}", b"[1]", b"null", b"no json \x00\xff", b""),
    ]
    for text in texts:
        fleet.client.lpush(queue, text)
    fetched = []
    for _ in texts:
        slot = fleet.slot()
        held = fleet.store.fetch("worker", slot.number, "", "priority", [Queue(queue, "0")])
        assert held
        assert held.queue == queue
        assert fleet.store.move("worker", slot.number, held.tag, "back")
        again = fleet.store.fetch("worker", slot.number, "", "priority", [Queue(queue, "0")])
        assert again
        assert again.message == held.message
        assert fleet.store.move("worker", slot.number, again.tag, "delayed", 0)
        fetched.append(held.message)
    assert sorted(filter(None, fetched)) == sorted(filter(None, texts))
    fleet.store.due([queue])
    slot = fleet.slot()
    slot.queues = [Queue(queue, "0")]
    texts_again = []
    while held := fleet.store.fetch(
        "worker", 99, held.tag if held else "", "priority", slot.queues
    ):
        texts_again.append(held.message)
    assert sorted(filter(None, texts_again)) == sorted(filter(None, texts))


def test_equal_messages_stay_as_many_as_they_are(fleet: Fleet) -> None:
    fleet.client.lpush("jobs", *[message("same")] * 3)
    assert fleet.fetch(3) == "same same same"
    for number in range(1, 4):
        held = fleet.store.reservations("worker")[number - 1]
        assert fleet.store.move("worker", number - 1, held["tag"], "delayed", 0)
    assert fleet.store.depth(JOBS[0]) == 3
    fleet.store.due(["jobs"])
    assert fleet.drain() == "same same same"


def test_kombu_publishes_and_takes_back_what_a_slot_holds(fleet: Fleet) -> None:
    """As a stock worker does once it thinks that the holder is gone."""
    with Connection(fleet.redis.url, transport_options={"visibility_timeout": 1}) as connection:
        queue = connection.SimpleQueue("jobs")
        queue.put({"n": 1}, headers={"id": "k1"}, priority=0)
        slot = fleet.slot()
        assert slot.fetch() == "k1"
        assert slot.held
        fleet.client.zadd("unacked_index", {slot.held.tag: 1})
        with open_channel(connection) as channel:
            channel.qos.restore_visible(num=100)
        received = queue.get(timeout=5)
        assert (received.payload, received.headers["id"]) == ({"n": 1}, "k1")
        # The slot hears of it, and its acknowledgement changes nothing.
        again = fleet.store.fetch("worker", slot.number, "", "priority", JOBS)
        assert again
        assert again.message is None
        assert fleet.store.fetch("worker", slot.number, again.tag, "priority", JOBS) is None
        assert fleet.client.hlen("unacked") == 1
        received.ack()
        queue.close()


def test_a_message_acknowledged_early_is_held_until_it_is_done(fleet: Fleet) -> None:
    fleet.store.set_queue("jobs", **FAIR, limits={"a": {"most": 1}})
    fleet.publish("a*3")
    slot = fleet.slot()
    assert slot.fetch() == "a1"
    assert slot.held
    fleet.store.acknowledge_early(slot.held.tag)
    assert fleet.fetch() == "."
    assert slot.fetch() == "a2"
    early = fleet.store.fetch("worker", 50, "", "priority", JOBS, early=True)
    assert early is None
    slot.end()
    early = fleet.store.fetch("worker", 50, "", "priority", JOBS, early=True)
    assert early
    assert name_of(early.message) == "a3"
    assert not fleet.client.exists("unacked_index")
    assert fleet.store.fetch("worker", 50, "", "priority", JOBS) == early


MOVES: dict[str, tuple[object, str]] = {
    "done": ("", "b1"),
    "back": ("", "a1 b1"),
    "last": ("", "b1 a1"),
    "lost": (5, "b1 a1"),
    "dead": ("reason", "b1"),
}


@both_kinds
@pytest.mark.parametrize("where", MOVES)
def test_a_message_goes_where_its_slot_says_once(fleet: Fleet, where: str, tenants: bool) -> None:
    if tenants:
        fleet.store.set_queue("jobs", **FAIR)
    fleet.publish("a*1 b*1")
    slot = fleet.slot()
    assert slot.fetch() == "a1"
    assert slot.held
    tag = slot.held.tag
    detail, left = MOVES[where]
    slot.move(where, detail)
    assert not fleet.store.move("worker", slot.number, tag, where, detail)  # type: ignore[arg-type]
    assert fleet.drain() == left
    assert fleet.client.xlen("strategies:{jobs}:dead") == (where == "dead")


def test_a_delayed_message_comes_when_it_is_due(fleet: Fleet) -> None:
    fleet.publish("a*2", priority=3)
    slot = fleet.slot()
    slot.fetch()
    slot.move("delayed", 300)
    assert 0 < fleet.store.due(["jobs"]) <= 300
    assert fleet.drain() == "a2"
    while fleet.store.due(["jobs"]) >= 0:
        pass
    assert fleet.client.llen("jobs\x06\x163") == 1
    assert fleet.drain() == "a1"


def test_a_message_that_kills_its_processes_becomes_a_dead_letter_and_can_be_tried_again(
    fleet: Fleet,
) -> None:
    fleet.publish("a*1")
    for _ in range(2):
        slot = fleet.slot()
        assert slot.fetch() == "a1"
        slot.move("lost", 2)
    assert fleet.fetch() == "."
    [(letter, fields)] = fleet.client.xrange("strategies:{jobs}:dead")
    assert (fields["reason"], fields["priority"]) == ("2 processes died while they ran it", "0")
    assert fleet.store.retry("jobs", letter)
    assert not fleet.store.retry("jobs", letter)
    slot = fleet.slot()
    assert slot.fetch() == "a1"
    slot.move("lost", 2)
    assert fleet.fetch() == "a1"


@both_kinds
def test_a_full_redis_can_be_drained(fleet: Fleet, tenants: bool) -> None:
    if tenants:
        fleet.store.set_queue("jobs", **FAIR)
    fleet.publish("a*10 b*10")
    slot, other = fleet.slot(), fleet.slot()
    other.fetch()
    fleet.client.config_set("maxmemory", 1)
    try:
        with pytest.raises(ResponseError):
            fleet.client.set("x", 1)
        fleet.store.beat("worker")
        assert slot.start(Limit("crm", most=5))
        slot.move("back")
        other.move("delayed", 0)
        fleet.store.due(["jobs"])
        assert len(fleet.drain().split()) == 20
    finally:
        fleet.client.config_set("maxmemory", 0)


def test_a_server_that_refuses_to_write_changes_nothing(fleet: Fleet) -> None:
    fleet.publish("a*2")
    slot = fleet.slot()
    slot.fetch()
    assert slot.held

    def dump() -> dict[str, bytes]:
        return {key: fleet.store.link.call("DUMP", key) for key in fleet.all_keys()}

    before = dump()
    fleet.client.replicaof("127.0.0.1", 1)
    try:
        calls: list[Callable[[], object]] = [
            slot.fetch,
            lambda: slot.move("back"),
            lambda: fleet.store.leave("worker"),
        ]
        for call in calls:
            with pytest.raises(ResponseError, match="read only replica"):
                call()
        assert dump() == before
    finally:
        fleet.client.replicaof("NO", "ONE")
    assert slot.fetch() == "a2"


def test_scripts_are_loaded_again_after_a_flush(fleet: Fleet) -> None:
    fleet.publish("a*2")
    slot = fleet.slot()
    assert slot.fetch() == "a1"
    fleet.client.script_flush()
    assert slot.fetch() == "a2"


def test_our_records_are_those_of_kombu(fleet: Fleet) -> None:
    fleet.publish("a*1", 'q/"x"')
    slot = fleet.slot('q/"x"')
    slot.fetch()
    assert slot.held
    raw, exchange, key = json.loads(fleet.client.hget("unacked", slot.held.tag) or "")
    assert (raw["headers"]["id"], exchange, key) == ("a1", "", 'q/"x"')
    seconds, _ = fleet.client.time()
    assert abs(float(fleet.client.zscore("unacked_index", slot.held.tag) or 0) - seconds) < 5
