"""Jobs are removed from the middle of long lists in order, also beside fetches and after an interruption."""

from __future__ import annotations

import itertools
import json

import pytest

from celery_strategies.admin import Client, JobSelector
from celery_strategies.admin.collect.read import collect_snapshot
from celery_strategies.broker.connection import ConnectionLost
from celery_strategies.broker.constants import DUE_BELOW
from celery_strategies.broker.models import QueueOptions, QueueSpec
from celery_strategies.broker.operations.audit import iter_audit_log
from celery_strategies.broker.operations.browse import MAX_BATCH_BYTES, MessageReader
from celery_strategies.broker.operations.queries import get_kombu_lists
from celery_strategies.errors import StrategiesError
from tests.support.waiting import wait_until

pytestmark = pytest.mark.slow

COUNT = 3000
UNWANTED = JobSelector(queue="jobs", task="unwanted")
WANTED = [number for number in range(COUNT) if number % 3]


def build_message(number, padding=0):
    headers = {"id": str(number), "task": "wanted" if number % 3 else "unwanted", "fair_key": "a"}
    return json.dumps(
        {"body": "x" * padding, "headers": headers, "properties": {"delivery_info": {}}}
    )


def get_number(raw):
    return int(json.loads(raw)["headers"]["id"])


@pytest.fixture(params=["plain", "unclassified", "classified", "due"])
def backlog(request, redis, store):
    """``COUNT`` jobs in one list of each kind. Every third one is unwanted."""
    redis.client.lpush("jobs", *map(build_message, range(COUNT)))
    if request.param != "plain":
        store.set_queue_options("jobs", QueueOptions(tenant_header="fair_key"))
    if request.param in ("classified", "due"):
        while store.classify("test", QueueSpec("jobs")):
            pass
    if request.param == "due":
        scores = {number: 2 * DUE_BELOW + number for number in range(COUNT)}
        assert redis.client.zadd("strategies:{jobs}:jobs:0:a", scores, xx=True, ch=True) == COUNT
    return request.param


@pytest.fixture
def fetch(fake_worker):
    """Fetch up to a number of jobs, and return their numbers."""
    worker = fake_worker()

    def fetch(count=COUNT):
        numbers = []
        while len(numbers) < count and (reservation := worker.fetch()):
            numbers.append(get_number(reservation.message))
            worker.store.ack(reservation.tag)
        return numbers

    return fetch


def list_numbers(jobs, queue="jobs"):
    return [int(job.id) for job in jobs.list_jobs(JobSelector(queue=queue), limit=None).jobs]


def test_both_queues_keep_their_order_in_a_move(app, store, backlog, redis):
    jobs = Client(app)
    assert jobs.move(UNWANTED, "other", create=True).changed == COUNT // 3
    assert list_numbers(jobs) == WANTED
    assert list_numbers(jobs, "other") == list(range(0, COUNT, 3))
    assert store.count_backlog(*QueueSpec("jobs")).queued == len(WANTED)
    assert backlog != "plain" or redis.client.llen("jobs") == len(WANTED)


def test_one_job_is_found_deep_in_a_list(app, store, backlog):
    jobs = Client(app)
    assert jobs.delete(JobSelector(ids=["2000"])).changed == 1
    assert list_numbers(jobs) == [number for number in range(COUNT) if number != 2000]


def test_workers_fetch_in_order_during_a_delete(app, store, backlog, fetch):
    fetched = []
    result = Client(app).delete(UNWANTED, on_progress=lambda _: fetched.extend(fetch(30)))
    fetched += fetch()
    assert fetched == sorted(fetched)
    assert [number for number in fetched if number % 3] == WANTED
    assert result.changed == COUNT - len(fetched) > COUNT // 4


def test_a_killed_move_loses_and_doubles_nothing_and_can_be_repeated(
    app, store, backlog, fetch, monkeypatch
):
    jobs = Client(app)

    def refuse(*_, **__):
        raise ConnectionLost

    def kill_half_way(changed):
        if changed > COUNT // 6:
            monkeypatch.setattr(jobs.store, "run_script", refuse)

    with pytest.raises(StrategiesError, match="Redis is unreachable"):
        jobs.move(UNWANTED, "other", create=True, on_progress=kill_half_way)
    monkeypatch.undo()
    left, moved = list_numbers(jobs), list_numbers(jobs, "other")
    assert left == sorted(left)
    assert sorted(left + moved) == list(range(COUNT))
    assert collect_snapshot(app, store).get_queue("jobs").counts.waiting == len(left)
    assert next(iter_audit_log(store)).details["unfinished"]
    assert jobs.move(UNWANTED, "other").changed == COUNT // 3 - len(moved)
    assert fetch() == WANTED


@pytest.mark.parametrize(
    "options",
    [QueueOptions(), QueueOptions(single_active=True), QueueOptions(tenant_header="fair_key")],
)
def test_an_edit_reads_a_list_once_and_gives_the_other_jobs_no_record(app, redis, store, options):
    def check_records(_):
        assert not redis.client.exists("strategies:records")

    store.set_queue_options("jobs", options)
    redis.client.lpush("jobs", *(build_message(number, 1000) for number in range(COUNT)))
    before = redis.client.info("stats")["total_net_output_bytes"]
    assert Client(app).delete(UNWANTED, on_progress=check_records).changed == COUNT // 3
    assert redis.client.info("stats")["total_net_output_bytes"] - before < 1500 * COUNT
    assert [get_number(raw) for raw in reversed(redis.client.lrange("jobs", 0, -1))] == WANTED


@pytest.mark.parametrize("disturbance", ["classify", "delete", "return"])
def test_an_edit_misses_nothing_while_the_list_changes(app, redis, store, disturbance):
    def disturb(changed):
        if disturbance == "classify":
            store.classify("test", QueueSpec("jobs"), batch_size=60)
        elif disturbance == "return":
            redis.client.rpush("jobs", build_message(1 - 3 * changed))
        elif changed > COUNT // 6:
            Client(app).delete(JobSelector(task="wanted"))

    store.set_queue_options("jobs", QueueOptions(tenant_header="fair_key"))
    redis.client.lpush("jobs", *map(build_message, range(COUNT)))
    assert Client(app).delete(UNWANTED, on_progress=disturb).changed == COUNT // 3
    assert not Client(app).list_jobs(UNWANTED).jobs


def test_an_edit_finds_each_of_many_equal_messages(app, redis):
    redis.client.lpush("jobs", *(build_message(number % 3) for number in range(COUNT)))
    assert Client(app).delete(UNWANTED).changed == COUNT // 3
    assert redis.client.llen("jobs") == len(WANTED)


@pytest.mark.parametrize("other", ["delete", "cancel"])
def test_an_edit_misses_nothing_when_another_one_of_the_same_list_ends(app, redis, other):
    redis.client.lpush("jobs", *map(build_message, range(COUNT)))
    others = [getattr(Client(app), other)]

    def run_other(changed):
        if others:
            others.pop()(JobSelector(queue="jobs", task="absent"))

    assert Client(app).delete(UNWANTED, on_progress=run_other).changed == COUNT // 3
    assert [get_number(raw) for raw in reversed(redis.client.lrange("jobs", 0, -1))] == WANTED


def test_ctrl_c_leaves_the_other_jobs_where_stock_workers_see_them(app, store, redis):
    redis.client.lpush("jobs", *map(build_message, range(COUNT)))

    def interrupt(changed):
        if changed > COUNT // 6:
            raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        Client(app).delete(UNWANTED, on_progress=interrupt)
    left = [get_number(raw) for raw in reversed(redis.client.lrange("jobs", 0, -1))]
    details = next(iter_audit_log(store)).details
    assert (left, details["changed"], details["interrupted"]) == (
        sorted(left),
        COUNT - len(left),
        True,
    )


@pytest.mark.parametrize("fetched_per_batch", [0, 1, 7, 400])
def test_a_reader_skips_and_repeats_nothing_while_jobs_come_and_go(store, redis, fetched_per_batch):
    redis.client.lpush("jobs", *map(build_message, range(COUNT)))
    [job_list], new_numbers = get_kombu_lists(store, "jobs", [0]), itertools.count(COUNT)
    seen, fetched = [], set()
    for batch in MessageReader(store).iter_list("jobs", job_list):
        seen += [get_number(message.raw) for message in batch]
        redis.client.lpush("jobs", build_message(next(new_numbers)))
        fetched.update(map(get_number, redis.client.rpop("jobs", fetched_per_batch) or ()))
    assert seen == sorted(set(seen))
    assert fetched.union(seen) >= set(range(COUNT))


def test_a_reader_takes_fewer_large_messages_at_once(store, redis):
    redis.client.lpush(
        "jobs", *(build_message(number, MAX_BATCH_BYTES // 5) for number in range(50))
    )
    [job_list] = get_kombu_lists(store, "jobs", [0])
    sizes = [len(batch) for batch in MessageReader(store).iter_list("jobs", job_list)]
    assert (sum(sizes), max(sizes[1:])) == (50, 3)


def test_an_operation_changes_no_more_jobs_than_its_dry_run_has_counted(app, store, redis):
    store.set_queue_options("jobs", QueueOptions(tenant_header="fair_key"))
    redis.client.lpush("jobs", *map(build_message, range(COUNT)))
    store.classify("test", QueueSpec("jobs"), batch_size=3)
    Client(app).pause(queue="jobs", tenant="a")
    results = [
        Client(app).delete(JobSelector(states=["paused"]), dry_run=each) for each in (True, False)
    ]
    assert [result.changed for result in results] == [3, 3]


def test_a_list_says_that_it_may_miss_jobs_only_while_a_backlog_is_classified(app, store, redis):
    redis.client.lpush("jobs", *map(build_message, range(COUNT)))
    store.set_queue_options("jobs", QueueOptions(tenant_header="fair_key"))
    client = Client(app)
    assert not client.list_jobs(UNWANTED, limit=1).may_be_incomplete
    assert store.classify("test", QueueSpec("jobs"))
    redis.client.persist(store.keys.classifier("jobs"))  # The lease must outlast a slow machine.
    assert client.list_jobs(UNWANTED, limit=1).may_be_incomplete
    while store.classify("test", QueueSpec("jobs")):
        pass
    assert not client.list_jobs(UNWANTED, limit=1).may_be_incomplete


def test_a_list_is_complete_while_another_operator_edits(app, store, redis):
    redis.client.lpush("jobs", *map(build_message, range(COUNT)))
    jobs, seen = Client(app), []

    def list_once(changed):
        if changed > COUNT // 6 and not seen:
            seen.extend(list_numbers(jobs))

    jobs.delete(UNWANTED, on_progress=list_once)
    assert [number for number in seen if number % 3] == WANTED


def test_an_edit_leaves_the_other_messages_as_they_were_and_new_ones_behind_them(app, redis):
    messages = list(map(build_message, range(COUNT)))
    redis.client.lpush("jobs", *messages)
    new = []

    def publish(_):
        new.append(build_message(COUNT + 3 * len(new)))
        redis.client.lpush("jobs", new[-1])

    assert Client(app).delete(UNWANTED, on_progress=publish).changed == COUNT // 3
    assert redis.client.lrange("jobs", 0, -1)[::-1] == [messages[each] for each in WANTED] + new
    assert not redis.client.exists("strategies:records", "strategies:messages")


def test_a_long_backlog_is_cancelled_beside_a_real_worker(app, redis, send, start_worker, log):
    app.conf.worker_enable_remote_control = False
    for number in range(0, COUNT, 2):
        send(str(number), task_id=str(number))
        send("unwanted", "jobs", "late", task_id=str(number + 1))
    client = Client(app)
    start_worker(pool="threads")
    log.wait(1)
    changed = client.cancel(JobSelector(task="late")).changed
    ran_before = log.read().count("unwanted")
    wait_until(lambda: str(COUNT - 2) in log.read(), "the last job has run", 120)
    assert [int(each) for each in log.read() if each.isdigit()] == list(range(0, COUNT, 2))
    # The job that the slot had when the call returned may not have written yet.
    assert log.read().count("unwanted") - ran_before <= 1
    assert changed >= COUNT // 2 - ran_before - 1 > 0
