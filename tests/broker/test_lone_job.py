"""A fetch is cheap if there is no job or only one, and the short path changes neither the order nor any charge."""

from __future__ import annotations

import json
from dataclasses import replace
from functools import cache
from random import Random

import pytest

from celery_strategies.broker.constants import REVOKED_FIELD
from celery_strategies.broker.keys import Keys, KombuNames
from celery_strategies.broker.models import RequeueReason, TaskLimit, WorkerInfo
from celery_strategies.broker.scripts import Script
from celery_strategies.broker.store import base
from celery_strategies.settings import LimitRule
from celery_strategies.testing.clock import KEY
from tests.broker.fleet import FAIR, KEYS, Fleet, Slot, build_message

SHORT_PATH = "if list_count == 1 and options.tenant_header then"
QUEUES = ("jobs", "mail")
STEPS = 150


@cache
def remove_short_path(script: Script) -> Script:
    assert SHORT_PATH in script.source or "pop_lone_job" not in script.source
    return Script.from_source(script.source.replace(SHORT_PATH, "if false then"))


def draw_options(random: Random):
    extras = [
        {},
        {},
        {"tenant_default_limit": LimitRule(1)},
        {"tenant_limits": {"a": LimitRule(None, 700)}},
        {"queue_limit": LimitRule(2)},
        {"ordered": True, "stop_at_failure": True, "tenant_default_limit": LimitRule(1)},
        {"single_active": True},
    ]
    return replace(FAIR, share_by_time=random.random() < 0.7, **random.choice(extras))


def publish(fleet: Fleet, random: Random, name: str) -> None:
    tenant, weight = random.choice([*"aabc", None]), random.choice([None, None, 2, 1 / 3])
    envelope = json.loads(build_message(name, tenant, weight))
    if random.random() < 0.1:
        envelope["headers"]["fair_concurrency"] = random.choice([1, 2, "default"])
    if random.random() < 0.05:
        envelope[REVOKED_FIELD] = True
    key = KEYS.kombu_list(random.choice(QUEUES), random.choice([0, 0, 0, 3]))
    fleet.client.lpush(key, json.dumps(envelope))


def act(slot: Slot, random: Random) -> None:
    """Let a slot end its job in some way, and fetch."""
    ending = random.random() if slot.held else 1
    if ending < 0.05:
        slot.requeue(random.choice([RequeueReason.NOT_STARTED, RequeueReason.CRASHED]))
    elif ending < 0.1:
        slot.schedule(500)
    elif ending < 0.13:
        slot.store.fail_job(slot.pop_tag(), "a reason")
    if random.random() < 0.2:
        slot.start(TaskLimit("api", LimitRule(1)))
    else:
        slot.fetch()


def read_state(fleet: Fleet) -> list[object]:
    """Return each slot's job with its charge, and all that later turns depend on."""
    client = fleet.client
    fields = client.hgetall(KEYS.worker("worker"))
    held = {name: json.loads(value) for name, value in fields.items() if name.isdigit()}
    records = {name: json.loads(value) for name, value in client.hgetall(KEYS.records).items()}
    for record in records.values():
        record.pop("unpacked", None)
    found: list[object] = [held, records, client.zrange(KEYS.running, 0, -1)]
    for queue in QUEUES:
        # Only listed tenants need `priorities`.
        found.append({"size": "0"} | client.hgetall(KEYS.state(queue)) | {"priorities": None})
        found.append(client.hgetall(KEYS.run_times(queue)))
        found += (client.zrange(KEYS.subqueues(queue, n), 0, -1, withscores=True) for n in (0, 3))
    return found


def run_scenario(fleet: Fleet, clock, seed: int) -> list[list[object]]:
    """Publish and run jobs with a backlog that comes and goes. Return the state after each fetch."""
    random = Random(seed)
    clock.flush_redis()
    info = WorkerInfo("worker", queues=QUEUES, slots=4, lease=3600)
    fleet.declare(info, *(draw_options(random) for _ in QUEUES))
    strategy = random.choice(["least_busy", "least_busy", "priority", "round_robin", "max_len"])
    slots = [Slot(fleet.store, "worker", index, QUEUES, strategy) for index in range(4)]
    states = []
    for step in range(STEPS):
        for number in range(random.choices([0, 1, 5], [20, 10, 1])[0]):
            publish(fleet, random, f"job {step}.{number}")
        clock.advance(random.choice([0.01, 0.1, 2]))
        fleet.store.promote_scheduled(QUEUES)
        slot = random.choice(slots)
        slot.priority_across_queues = seed % 5 == 0
        act(slot, random)
        states.append(read_state(fleet))
    return states


@pytest.mark.parametrize(
    "seed", [pytest.param(n, marks=() if n < 4 else pytest.mark.slow) for n in range(24)]
)
def test_the_short_path_gives_the_same_order_and_charges(fleet: Fleet, clock, seed):
    started_at, server_time = clock.time(), fleet.client.get(KEY)
    short = run_scenario(fleet, clock, seed)
    clock.advance(started_at - clock.time())
    fleet.client.set(KEY, server_time)
    load_script = base.load_script
    fleet.store.functions = None
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(base, "load_script", lambda *names: remove_short_path(load_script(*names)))
        full = run_scenario(fleet, clock, seed)
    for step in range(STEPS):
        assert short[step] == full[step], f"after step {step}"


def count_commands(fleet: Fleet, name: str) -> int:
    return fleet.client.info("commandstats").get(f"cmdstat_{name}", {"calls": 0})["calls"]


@pytest.mark.parametrize("priority", [0, 5])
@pytest.mark.parametrize(("jobs", "is_classified"), [("a*1", False), ("a*1 b*1", True)])
def test_only_a_job_with_a_rival_passes_through_a_subqueue(
    fleet: Fleet, priority, jobs, is_classified
):
    fleet.store.set_queue_options("jobs", FAIR)
    fleet.publish(jobs, priority=priority)
    fleet.client.config_resetstat()
    assert fleet.fetch() == "a1"
    assert count_commands(fleet, "zpopmin") == is_classified


def test_one_command_finds_that_all_queues_are_empty(fleet: Fleet):
    for queue in "abc":
        fleet.store.set_queue_options(queue, FAIR)
    fleet.client.config_resetstat()
    assert fleet.slot("a b c d e", "least_busy").fetch() is None
    assert count_commands(fleet, "exists") == 1


def test_apps_with_equal_queue_names_do_not_get_each_others_cached_keys(fleet: Fleet):
    for prefix in ("shop:", "blog:") * 5:
        fleet.store.keys = Keys(KombuNames(prefix))
        fleet.heartbeat("worker")
        fleet.client.lpush(f"{prefix}jobs", build_message(prefix))
        assert fleet.drain() == prefix
