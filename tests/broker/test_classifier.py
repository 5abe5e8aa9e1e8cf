"""The classifier takes the tenant from the decoded headers, keeps the order, and bounds each call."""

from __future__ import annotations

import json
import random
from collections import defaultdict

import pytest

from celery_strategies.admin.messages import summarize_message
from celery_strategies.broker.constants import SEQUENCE_HEADER
from celery_strategies.broker.models import QueueOptions, QueueSpec, SubqueueId
from tests.broker.fleet import FAIR, KEYS, Fleet
from tests.support.packing import read_messages

#: Custom headers that look alike, or that hide a tenant's name in the wrong place.
HEADERS = [
    {"fair_key": "a"},
    {"fair_key": "a", "fair_weight": 3},
    {"fair_weight": 3, "fair_key": "a"},
    {"fair_key": "a", "fair_sent": 1.5},
    {"fair_key": "a", "trace": {"fair_key": "b"}},
    {"trace": {"fair_key": "a"}, "fair_key": "b"},
    {"trace": {"fair_key": "a"}},
    {"trace": {"fair_key": "a", "fair_sent": 1.5}},
    {"trace": {"inner": {"fair_key": "a"}, "properties": {"correlation_id": 1}}, "fair_key": "b"},
    {"fair_key": "b", "trace": {"id": 1, "fair_key": "a", "fair_sent": 1.5}},
    {"note": ' "fair_key": "a"}, "properties": {"corr'},
    {"other_fair_key": "a"},
    {"fair_key": "a", "note": "x" * 600},
    {"fair_key": "ab"},
    {"fair_key": 'a"b'},
    {"fair_key": "a}"},
    {"fair_key": "a\nb"},
    {"fair_key": "ä"},
    {"fair_key": 7},
    {"fair_key": None},
    {},
]


def build(name: object, custom: dict[str, object], size: int = 0) -> str:
    """Return a message with the layout of Celery's."""
    headers = {"task": "work", "id": name, "argsrepr": "('fair_key',)", "stamps": {}, **custom}
    properties = {"correlation_id": name, "delivery_info": {"exchange": "", "routing_key": "jobs"}}
    return json.dumps({"body": "x" * size, "headers": headers, "properties": properties})


def classify_all(fleet: Fleet) -> list[int]:
    return list(iter(lambda: fleet.store.classify("worker", QueueSpec("jobs")), 0))


def read_subqueue(fleet: Fleet, tenant: str | None) -> list[str]:
    references = fleet.client.zrange(KEYS.jobs("jobs", 0, SubqueueId(tenant)), 0, -1)
    messages = read_messages(fleet.client)
    return [messages[reference] for reference in references]


@pytest.mark.parametrize("seed", range(3))
def test_every_message_reaches_its_tenant_in_order(fleet: Fleet, seed):
    fleet.store.set_queue_options("jobs", FAIR)
    rng, expected = random.Random(seed), defaultdict(list)
    customs = [custom for custom in rng.choices(HEADERS, k=2000) for _ in range(rng.randint(1, 3))]
    messages = [build(number, custom, rng.randrange(100)) for number, custom in enumerate(customs)]
    for message in messages:
        expected[summarize_message(json.loads(message)).get_tenant("fair_key")].append(message)
    fleet.client.lpush("jobs", *messages)
    assert sum(classify_all(fleet)) == len(messages)
    assert {tenant: read_subqueue(fleet, tenant) for tenant in expected} == expected


def test_a_batch_is_bounded_and_takes_one_push_for_each_tenant(fleet: Fleet):
    fleet.store.set_queue_options("jobs", FAIR)
    fleet.client.lpush(
        "jobs", *(build(n, {"fair_key": "whale", "fair_sent": n / 7}) for n in range(3000))
    )
    fleet.client.config_resetstat()
    assert classify_all(fleet) == [250] * 12
    assert fleet.client.info("commandstats")["cmdstat_zadd"]["calls"] == 12 + 2  # Index, marker.

    fleet.client.lpush("jobs", *(build(n, {"fair_key": f"tenant {n}"}) for n in range(300)))
    assert classify_all(fleet) == [250, 50]


@pytest.mark.parametrize("first", ["fair_key", "fair_weight"])
def test_the_latest_weight_of_a_run_counts(fleet: Fleet, first):
    fleet.store.set_queue_options("jobs", FAIR)
    weights = [2, 2, 5, 2, 25]
    fleet.client.lpush(
        "jobs", *(build(1, {first: None, "fair_key": "a", "fair_weight": each}) for each in weights)
    )
    classify_all(fleet)
    assert fleet.client.hget(KEYS.state("jobs"), "weight:0:a") == "25"


@pytest.mark.parametrize("between", [{}, {"note": "x" * 600}], ids=["adjacent", "distant"])
@pytest.mark.parametrize("earlier", ["a", "b"])
def test_a_weight_that_precedes_the_tenant_counts_among_jobs_without_one(
    fleet: Fleet, between, earlier
):
    fleet.store.set_queue_options("jobs", FAIR)
    customs = [
        {"fair_key": "a"},
        {"fair_key": earlier},
        {"fair_weight": 7, **between, "fair_key": "a"},
    ]
    fleet.client.lpush("jobs", *(build(1, custom) for custom in customs))
    classify_all(fleet)
    assert fleet.client.hget(KEYS.state("jobs"), "weight:0:a") == "7"


def test_a_retry_in_a_run_goes_to_the_front_of_its_group(fleet: Fleet):
    fleet.store.set_queue_options("jobs", QueueOptions(tenant_header="fair_key", ordered=True))
    retry = build("retry", {"retries": 1, SEQUENCE_HEADER: "jobs\n0:a", "fair_key": "a"})
    first, second, third = (build(n, {"fair_key": "a"}) for n in range(3))
    fleet.client.lpush("jobs", first, second, retry, third)
    classify_all(fleet)
    assert read_subqueue(fleet, "a") == [retry, first, second, third]


def test_large_messages_after_small_ones_stay_within_the_byte_budget(fleet: Fleet):
    fleet.store.set_queue_options("jobs", FAIR)
    sizes = [0] * 40 + [600_000] * 6
    fleet.client.lpush("jobs", *(build(n, {"fair_key": "a"}, size) for n, size in enumerate(sizes)))
    assert classify_all(fleet) == [42, 2, 2]


def test_a_malformed_message_does_not_cost_the_next_ones_their_tenant(fleet: Fleet):
    fleet.store.set_queue_options("jobs", FAIR)
    healthy = [build(n, {"fair_key": "a"}) for n in range(3)]
    fleet.client.lpush("jobs", healthy[0].replace('"stamps": {}', '"stamps": }'), *healthy)
    classify_all(fleet)
    assert read_subqueue(fleet, "a") == healthy


@pytest.mark.parametrize(
    "others",
    [
        {},
        {"x": {"fair_key": "other"}, "properties": {"fair_key": "other"}},
        {"argsrepr": '"fair_key": "other"}, "properties": {'},
        {"argsrepr": "\ud83d"},
    ],
    ids=["plain", "nested", "quoted", "half an emoji"],
)
def test_the_tenant_is_found_among_any_headers_in_kombus_format(fleet, others):
    fleet.store.set_queue_options("jobs", FAIR)
    message = {
        "body": "W10=",
        "content-encoding": "utf-8",
        "content-type": "application/json",
        "headers": {"id": "job", **others, "fair_key": "acme"},
        "properties": {"headers": {"fair_key": "other"}},
    }
    fleet.client.lpush("jobs", json.dumps(message))
    slot = fleet.slot()
    assert slot.fetch() == "job"
    assert slot.held.tenant == "acme"


@pytest.mark.parametrize("value", [{"text": "hello"}, 1, None], ids=repr)
def test_a_further_field_in_a_foreign_message_stops_no_fetch(fleet, value):
    fleet.store.set_queue_options("jobs", FAIR)
    message = json.loads(build("job", {"fair_key": "acme", "fair_weight": 2}))
    fleet.client.lpush("jobs", json.dumps({**message, "message": value}))
    assert fleet.slot().fetch() == "job"


def test_a_redelivered_message_in_kombus_format_does_not_replace_a_weight(fleet):
    """The first weight of a queue is in a message of which only the headers have been decoded."""
    fleet.store.set_queue_options("jobs", FAIR)
    fleet.client.hset("strategies:{jobs}:state", "weight:0:acme", 2)
    message = {
        "body": "W10=",
        "content-encoding": "utf-8",
        "content-type": "application/json",
        "headers": {"id": "job", "fair_key": "acme", "fair_weight": 5},
        "properties": {"delivery_info": {"redelivered": True}},
    }
    fleet.client.lpush("jobs", json.dumps(message))
    fleet.store.classify("worker", QueueSpec("jobs"))
    assert fleet.client.hget("strategies:{jobs}:state", "weight:0:acme") == "2"
