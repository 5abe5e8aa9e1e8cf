"""The records of a backlog do not fill a Redis that its messages fit into."""

from __future__ import annotations

import json
import uuid
from datetime import datetime, timezone

import pytest

from celery_strategies import Client, JobSelector
from celery_strategies.admin.checks.doctor import run_checks
from celery_strategies.broker.constants import SEQUENCE_HEADER
from celery_strategies.broker.models import LimitId, QueueOptions, QueueSpec, TaskLimit
from celery_strategies.settings import LimitRule
from tests.broker.fleet import FAIR, KEYS, Fleet, build_message

pytestmark = pytest.mark.slow

MAXMEMORY = 10_000_000


@pytest.fixture
def redis(start_redis):
    return start_redis("--maxmemory", str(MAXMEMORY), keep=False)


@pytest.fixture(autouse=True)
def warm_up(fleet: Fleet):
    """Redis takes memory for each script, and for each kind of command, when it first runs."""
    fleet.store.set_queue_options("other", FAIR)
    fleet.publish("first*3", "other")
    fleet.classify("other")
    slot = fleet.slot("other")
    slot.fetch()
    slot.ack_retried()
    slot.start(TaskLimit("other", LimitRule(1)))
    slot.schedule(-1)
    fleet.store.promote_scheduled(["other"])
    fleet.drain("other")


def get_share(fleet: Fleet) -> float:
    return fleet.client.info("memory")["used_memory"] / MAXMEMORY


def build_job(tenant="flood", **headers):
    """Return a message of the size that Celery's smallest have."""
    envelope = json.loads(build_message(str(uuid.uuid4()), tenant))
    envelope["headers"].update(task="work", **headers)
    return json.dumps({**envelope, "body": "x" * 800})


def flood(fleet: Fleet, share, queues=("jobs",), **headers):
    """Publish until Redis is full to some share."""
    while get_share(fleet) < share:
        for queue in queues:
            fleet.client.lpush(queue, *(build_job(**headers) for _ in range(20)))


def store_results(fleet: Fleet, is_enough):
    while not is_enough():
        fleet.client.set(f"celery-task-meta-{uuid.uuid4()}", "x" * 20_000, ex=86_400)


def get_eta(clock):
    return datetime.fromtimestamp(clock.time() + 3600, timezone.utc).isoformat()


def schedule_all(fleet: Fleet):
    slot = fleet.slot()
    while slot.fetch():
        slot.schedule(3_600_000)


@pytest.mark.parametrize("policy", ["noeviction", "volatile-lru", "allkeys-lru"])
@pytest.mark.parametrize("share", [0.78, 0.95])
def test_sorting_leaves_room(fleet: Fleet, policy, share):
    fleet.client.config_set("maxmemory-policy", policy)
    flood(fleet, share, "abcde")
    for queue in "abcde":
        fleet.store.set_queue_options(queue, FAIR)
        fleet.classify(queue)
    slot = fleet.slot("a b c d e", "round_robin")
    assert all(slot.fetch() for _ in range(300))
    assert get_share(fleet) < max(0.87, share + 0.02)
    assert fleet.client.info("stats")["evicted_keys"] == 0


@pytest.mark.parametrize("share", [0.55, 0.78, 0.93])
@pytest.mark.parametrize("options", [None, FAIR], ids=["plain", "tenants"])
def test_scheduling_leaves_room_and_goes_on_when_jobs_are_due(fleet: Fleet, clock, options, share):
    if options:
        fleet.store.set_queue_options("jobs", options)
    flood(fleet, share, eta=get_eta(clock))
    count = fleet.client.llen("jobs")
    fleet.classify()
    schedule_all(fleet)
    assert get_share(fleet) < 0.98
    if share == 0.93:
        clock.advance(3601)
        while fleet.client.exists(KEYS.scheduled("jobs")):
            fleet.store.promote_scheduled(["jobs"])
        assert len(set(fleet.drain().split())) == count


@pytest.mark.parametrize("limit", ["task", "task without tenants", "tenant"])
def test_a_limited_backlog_drains_in_order_without_filling_redis(fleet: Fleet, limit):
    limits = [TaskLimit("crm", LimitRule(1))]
    if limit != "task without tenants":
        fleet.store.set_queue_options("jobs", FAIR)
    if limit == "tenant":
        fleet.store.override_limit(LimitId.for_tenant("jobs", "flood"), limits.pop().rule)
    flood(fleet, 0.88)
    busy, idle = fleet.slot(), fleet.slot()
    for raw in reversed(fleet.client.lrange("jobs", -400, -1)):
        assert busy.start(*limits) == json.loads(raw)["headers"]["id"]
        assert idle.start(*limits) is None
        assert get_share(fleet) < 0.96


@pytest.mark.parametrize("options", [None, FAIR], ids=["plain", "tenants"])
def test_reminders_that_fit_hold_up_no_job_on_a_redis_that_results_have_filled(
    fleet: Fleet, clock, options
):
    if options:
        fleet.store.set_queue_options("jobs", options)
    store_results(fleet, lambda: get_share(fleet) > 0.91)
    fleet.client.lpush("jobs", *(build_job(eta=get_eta(clock)) for _ in range(150)))
    schedule_all(fleet)
    fleet.publish("a*500")
    assert fleet.drain().split() == [f"a{number}" for number in range(1, 501)]


@pytest.mark.parametrize("options", [None, FAIR], ids=["plain", "tenants"])
def test_a_backlog_with_some_reminders_drains_although_results_take_its_memory(
    fleet: Fleet, clock, options
):
    if options:
        fleet.store.set_queue_options("jobs", options)
    for _ in range(300):
        fleet.client.lpush("jobs", build_job(eta=get_eta(clock)), *(build_job() for _ in range(5)))
    slot = fleet.slot()
    store_results(fleet, lambda: get_share(fleet) > 0.93)
    while slot.fetch():
        if b'"eta"' in slot.held.message:
            slot.schedule(3_600_000)
            store_results(fleet, lambda: get_share(fleet) > 0.93)
    assert fleet.client.zcard(KEYS.scheduled("jobs")) == fleet.count_records() == 300


def test_a_server_that_evicts_sorts_until_the_jobs_themselves_nearly_fill_it(fleet: Fleet):
    fleet.client.config_set("maxmemory-policy", "volatile-lru")
    fleet.store.set_queue_options("jobs", FAIR)
    store_results(fleet, lambda: fleet.client.info("stats")["evicted_keys"])
    for batches, is_sorted in ((50, True), (200, False)):
        for _ in range(batches):
            fleet.client.lpush("jobs", *(build_job() for _ in range(20)))
        fleet.classify()
        assert fleet.client.exists("jobs") != is_sorted
    fleet.publish("quiet*1")


def test_the_log_and_doctor_name_the_tenant_until_there_is_room_again(app, fleet: Fleet, clock):
    def find_warnings():
        return [finding.message for finding in run_checks(app) if finding.check == "memory"]

    app.conf.worker_enable_remote_control = False
    fleet.store.set_queue_options("jobs", FAIR)
    flood(fleet, 0.78)
    fleet.publish("quiet*1")
    fleet.classify()
    [problem] = fleet.heartbeat("worker").problems
    assert "queue jobs is not sorted, and new jobs wait behind those of tenant flood" in problem
    [warning] = find_warnings()
    assert warning.startswith("Redis is nearly full, so jobs are not sorted")
    assert warning.endswith("jobs of flood in jobs")

    fleet.client.config_set("maxmemory", 2 * MAXMEMORY)
    clock.advance(11)
    fleet.classify()
    assert "quiet1" in fleet.fetch(2)
    assert not fleet.heartbeat("worker").problems
    assert not find_warnings()


def test_doctor_leaves_room_and_says_what_it_has_not_checked(app, fleet: Fleet):
    app.conf.worker_enable_remote_control = False
    flood(fleet, 0.9)
    before = fleet.client.info("memory")["used_memory_scripts"]
    assert any("were not checked" in finding.message for finding in run_checks(app))
    assert fleet.client.info("memory")["used_memory_scripts"] - before < 100_000


def test_a_plain_queue_loses_its_cap_and_its_options_when_there_is_room_again(fleet: Fleet, clock):
    flood(fleet, 0.93, eta=get_eta(clock))
    schedule_all(fleet)
    assert "slots stay idle" in fleet.heartbeat("worker").problems[0]
    assert fleet.client.hexists(KEYS.queues, "jobs")
    fleet.client.config_set("maxmemory", 0)
    fleet.store.maintain_queues([QueueSpec("jobs")])
    assert not fleet.client.hexists(KEYS.queues, "jobs")


def test_an_ordered_retry_keeps_its_place_without_records_for_the_backlog(fleet: Fleet):
    fleet.store.set_queue_options("jobs", QueueOptions(single_active=True))
    flood(fleet, 0.85)
    slot = fleet.slot()
    name = slot.fetch()
    fleet.client.lpush(
        "jobs", build_job(id=name, retries=1, **{SEQUENCE_HEADER: slot.held.sequence_id})
    )
    fleet.publish("later*250")
    slot.ack_retried()
    assert get_share(fleet) < 0.92
    assert slot.fetch() == name


@pytest.mark.parametrize("options", [QueueOptions(), FAIR], ids=["plain", "tenants"])
@pytest.mark.parametrize("command", ["delete", "cancel", "run_now"])
def test_a_command_leaves_room(app, fleet: Fleet, clock, options, command):
    def check_room(_):
        assert get_share(fleet) < 1

    fleet.store.set_queue_options("jobs", options)
    fleet.heartbeat("worker", queues=("jobs",), slots=1)
    flood(fleet, 0.83, eta=get_eta(clock))
    fleet.client.lpush("jobs", *(build_job(root_id="rare") for _ in range(3)))
    selector = JobSelector() if command == "run_now" else JobSelector(root_id="rare")
    count = fleet.client.llen("jobs") - 3 if command == "run_now" else 3
    assert getattr(Client(app), command)(selector, on_progress=check_room).changed == count
