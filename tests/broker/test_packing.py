"""A waiting message takes less room than in Kombu's list, and comes back byte for byte."""

from __future__ import annotations

import json
import re

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from kombu.serialization import register, unregister
from redis import Redis

from celery_strategies import Client, JobSelector, setup
from celery_strategies.broker.models import TaskLimit
from celery_strategies.broker.scripts import read_source
from celery_strategies.settings import LimitRule
from tests.broker.fleet import FAIR, KEYS, Fleet
from tests.support import signing
from tests.support.packing import PRELUDE
from tests.support.stored import get_failure_reasons

PHRASES = dict(re.findall(r"\{ '\\1(\w)', '(.+)' \}", read_source("_packing")))
ROUND_TRIP = f"""{PRELUDE}
local message, task_id = ARGV[1], ARGV[2]
return {{
  packing.unpack(packing.pack(message, task_id), task_id),
  packing.unpack(packing.escape(message), task_id),
}}
"""
#: Any bytes, and often those that mean something in a packed value or in a Lua pattern.
AWKWARD_BYTES = st.lists(
    st.binary(max_size=4) | st.sampled_from([b"\1", b"\1A", b"\1@", b"\0", b"%1", b'"']), max_size=4
).map(b"".join)


@st.composite
def draw_message(draw):
    """Return a message and its task id. It has some of the phrases, in any order and with anything between them."""
    task_id = draw(AWKWARD_BYTES)
    between = AWKWARD_BYTES | st.sampled_from([b'"%b"' % task_id, task_id])
    letters = draw(st.lists(st.sampled_from(sorted(PHRASES))))
    if draw(st.booleans()):
        letters.sort()
    parts = [draw(between) + PHRASES[letter].encode() for letter in letters]
    padding = b"x" * draw(st.sampled_from([0, 0, 0, 9000]))
    return b"".join(parts) + draw(between) + padding, task_id


def test_any_bytes_come_back_exactly(redis):
    @settings(max_examples=500, deadline=None, database=None)
    @given(draw_message())
    def check(drawn):
        message, task_id = drawn
        assert client.eval(ROUND_TRIP, 0, message, task_id) == [message, message]

    with Redis.from_url(redis.url) as client:
        check()


def test_every_phrase_is_one_that_this_release_of_celery_writes(app, fleet: Fleet):
    fleet.store.set_queue_options("jobs", FAIR)
    for argument in ("a", "ab", "abc"):  # Each shifts the rest of the body by one byte.
        app.send_task("work", [argument])
    fleet.classify()
    codes = re.findall("\1(.)", "".join(fleet.client.hvals(KEYS.messages)))
    assert set(codes) == {*PHRASES, "@"}


@pytest.mark.parametrize("how", ["classified", "scheduled", "throttled", "failed"])
def test_a_small_message_shrinks_to_less_than_half_however_it_comes_to_be_kept(
    app, fleet: Fleet, how
):
    task_id = app.send_task("work", ["a"]).id
    message = fleet.client.lindex("jobs", 0)
    slot = fleet.slot()
    if how == "classified":
        fleet.store.set_queue_options("jobs", FAIR)
        fleet.classify()
    elif how == "throttled":
        assert slot.start(TaskLimit("closed", LimitRule(0))) is None
    elif how == "scheduled":
        slot.fetch()
        slot.schedule(1000)
    else:
        slot.fetch()
        fleet.store.fail_job(slot.pop_tag(), "a reason")
    assert len(fleet.client.hget(KEYS.messages, task_id)) < len(message) / 2
    [record] = fleet.store.read_records([task_id.encode()])
    assert record.message.decode() == message


@pytest.fixture
def signed_serializer():
    register("signed here", signing.sign, signing.verify, "application/x-signed-here")
    yield "signed here"
    unregister("signed here")


@pytest.mark.parametrize("way_out", ["fetch", "rollback"])
def test_every_kind_of_message_leaves_as_it_has_arrived(
    app, fleet: Fleet, command, signed_serializer, way_out
):
    for options in (
        {"serializer": signed_serializer},
        {"serializer": "pickle"},
        {"compression": "gzip"},
        {"kwargs": {"text": "x" * 2_000_000}},
        {"task_id": "repeated"},
        {"task_id": "repeated"},
        {"task_id": 'a "quoted" \1 id'},
    ):
        app.send_task("work", ["größe"], **options)
    foreign = json.loads(fleet.client.lindex("jobs", 0))
    text = json.dumps(foreign, sort_keys=True, separators=(",", ":"), ensure_ascii=False)
    fleet.client.lpush("jobs", text, b"\xff\1G not JSON \1")
    published = fleet.store.connection.execute("LRANGE", "jobs", 0, -1)
    fleet.store.set_queue_options("jobs", FAIR)
    fleet.classify()
    assert not fleet.client.exists("jobs")
    if way_out == "fetch":
        slots = [fleet.slot() for _ in published]
        fetched = [fleet.store.fetch("worker", slot.index, slot.queues) for slot in slots]
        assert [each.message for each in reversed(fetched)] == published
    else:
        fleet.store.unregister("worker")
        command("rollback --queue jobs")
        assert fleet.store.connection.execute("LRANGE", "jobs", 0, -1) == published


@pytest.mark.parametrize("countdown", [None, 60], ids=["classified", "scheduled"])
@pytest.mark.parametrize(
    "damage",
    [
        pytest.param(lambda value: value[: len(value) // 2], id="cut short"),
        pytest.param(lambda value: value.replace("\1G", "\1?"), id="unknown code"),
        pytest.param(lambda value: value + "\1", id="half a code"),
        pytest.param(lambda value: b"\x93\xff\1\0", id="other bytes"),
    ],
)
def test_a_damaged_value_fails_only_its_own_job(
    app, redis, make_worker, send, log, clock, damage, countdown
):
    setup(app, tenant=lambda _: "acme")
    worker = make_worker()
    for name in "abc":
        send(name, task_id=name, countdown=countdown)
    worker.run_sidecar()
    if countdown:
        worker.drain()
    redis.client.hset(KEYS.messages, "b", damage(redis.client.hget(KEYS.messages, "b")))
    clock.advance(61)
    worker.drain()
    assert log.read() == ["a", "c"]
    assert Client(app).get_job("b").failure.reason.startswith("not a Kombu message")
    assert Client(app).delete(JobSelector(ids=["b"])).changed == 1
    assert get_failure_reasons(redis) == []
