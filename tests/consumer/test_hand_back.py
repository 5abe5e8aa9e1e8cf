"""A queue's last worker returns its backlog to Kombu's lists, where stock workers and autoscalers see it."""

from __future__ import annotations

import json
import signal

import pytest

from celery_strategies import Client, checkpoint, debounce, last_checkpoint, limit, unique
from celery_strategies.broker.connection import ConnectionLost
from celery_strategies.broker.constants import LAYOUT_VERSION, MAX_HANDED_BACK
from celery_strategies.broker.keys import Keys
from celery_strategies.broker.models import RequeueReason
from celery_strategies.broker.store import Store, stock
from celery_strategies.consumer import context
from tests.broker.fleet import FAIR, Fleet, get_name
from tests.broker.test_nearly_full_redis import fill_cache
from tests.support.waiting import sleep, wait_until

STRANDED = "Stock workers cannot see the jobs that this worker leaves in "


@pytest.fixture(autouse=True)
def fair_share(app):
    app.conf.strategies_fair_share = True


@pytest.fixture
def listed(redis):
    """Return the first arguments of the jobs in one of Kombu's lists, in the order in which they would run."""

    def listed(queue="jobs", priority=0):
        messages = reversed(redis.client.lrange(Keys().kombu_list(queue, priority), 0, -1))
        return " ".join(json.loads(raw)["headers"]["argsrepr"].split("'")[1] for raw in messages)

    return listed


@pytest.fixture
def publish(send):
    """Publish jobs of the tenants that their first letters name."""

    def publish(names, *arguments, **options):
        for name in names.split():
            send(name, *arguments, tenant=name[0], **options)

    return publish


def stop(worker):
    """Stop a worker once it has classified the backlog."""
    worker.run_sidecar()
    worker.stop()


def test_the_backlog_returns_in_its_order_behind_the_retries(
    clock, make_worker, publish, listed, caplog
):
    worker = make_worker()
    for name, countdown in {"a-soon": 290, "b-sooner": 20, "c-due": 1, "a-late": 310}.items():
        publish(name, countdown=countdown)
    worker.drain()
    publish("a1 b1 a2 c1 a3 b2")
    clock.advance(2)
    worker.run_sidecar()
    publish("a4")
    assert listed() == "a4"
    worker.context.close()
    assert listed() == "c-due b-sooner a-soon a1 b1 a2 c1 a3 b2 a4"
    assert f"{STRANDED}jobs (1)" in caplog.text


def test_the_next_worker_runs_each_job_once_and_none_early(
    clock, make_worker, publish, log, caplog
):
    old = make_worker()
    publish("a-retry", countdown=60)
    old.drain()
    publish("a1 a2 a3 b1")
    publish("b-low", priority=9)
    stop(old)
    assert STRANDED not in caplog.text
    new = make_worker()
    new.drain()
    assert log.read() == ["a1", "b1", "a2", "a3", "b-low"]
    new.run_for(clock, 61, interval=5)
    assert log.read()[5:] == ["a-retry"]


def test_a_queue_without_fair_share_gets_its_retries_back(make_worker, send, listed):
    worker = make_worker(strategies_fair_share=False)
    send("retry", countdown=60)
    worker.drain()
    send("a b")
    stop(worker)
    assert listed() == "retry a b"


def test_only_the_queues_without_another_consumer_are_handed_back(make_worker, publish, listed):
    make_worker("jobs")
    worker = make_worker("jobs,mail")
    publish("a1 a2")
    publish("b1 b2", "mail")
    stop(worker)
    assert (listed(), listed("mail")) == ("", "b1 b2")


def test_the_backlog_does_not_wait_for_a_worker_that_is_still_stopping(
    make_worker, publish, listed
):
    slow, quick = make_worker(), make_worker()
    publish("a0", "jobs", "late", 1)
    slow.step()
    publish("a1 a2")
    slow.run_sidecar()
    slow.context.table.worker.stopping = True
    slow.run_sidecar()
    stop(quick)
    assert listed() == "a1 a2"
    slow.context.close()  # As in a cold shutdown.
    assert listed() == "a0 a1 a2"


def test_a_queue_that_the_worker_has_left_is_handed_back_too(make_worker, publish, listed):
    worker = make_worker("jobs,mail")
    publish("a1 a2")
    worker.run_sidecar()
    worker.control("cancel_consumer", queue="jobs")
    worker.context.close()
    assert listed() == "a1 a2"


@pytest.mark.parametrize(
    "settings", [{"strategies_single_active_consumer": ["jobs"]}, {"strategies_group_mode": "fifo"}]
)
def test_an_ordered_queue_stays(app, make_worker, send, listed, caplog, settings):
    worker = make_worker(strategies_fair_share="strategies_group_mode" not in settings, **settings)
    send("a1 a2", headers={"fair_key": "a", "group_key": "a"})
    stop(worker)
    assert listed() == ""
    assert f"{STRANDED}jobs (2)" in caplog.text


@pytest.mark.parametrize(
    ("line", "returned"),
    [
        ("pause --queue jobs", ""),
        ("pause --tenant a", "b0 b1 b2"),
        ("pause --queue jobs --tenant a", "b0 b1 b2"),
        ("pause --task late", "a0 a1 b1 a3"),
        ("set-limit --tenant a --to 1", "a0 b0 a1 b1 a2 b2 a3"),
    ],
)
def test_jobs_that_an_operator_holds_back_stay(
    make_worker, publish, listed, command, line, returned
):
    worker = make_worker()
    publish("a0", countdown=60)
    publish("b0", "jobs", "late", countdown=61)
    worker.drain()
    publish("a1 b1")
    publish("a2 b2", "jobs", "late")
    publish("a3")
    worker.run_sidecar()
    command(line)  # No fetch follows, which would mark a tenant as blocked.
    worker.context.close()
    assert listed() == returned


@pytest.mark.parametrize(("target", "returned"), [("--queue jobs", ""), ("--tenant a", "b1")])
def test_jobs_that_wait_for_a_rate_stay(make_worker, publish, listed, command, target, returned):
    worker = make_worker()
    command(f"set-limit {target} --rate 1/h")
    publish("a0")
    worker.drain()
    publish("a1 b1")
    stop(worker)
    assert listed() == returned


def test_throttled_and_debounced_jobs_stay(app, clock, make_worker, publish, listed, caplog):
    @app.task(name="hourly", shared=False)
    @limit(rate="1/h")
    def hourly(name):
        pass

    @app.task(name="draft", shared=False)
    @debounce(10, key=lambda name: name)
    def draft(name):
        pass

    worker = make_worker()
    publish("a-started a-throttled", "jobs", "hourly")
    publish("a-due", "jobs", "draft")
    worker.drain()
    clock.advance(5)
    publish("a-waiting", "jobs", "draft")
    worker.run_sidecar()
    clock.advance(6)
    publish("a1")
    stop(worker)
    assert listed() == "a1"
    assert f"{STRANDED}jobs (3)" in caplog.text


def test_a_unique_job_keeps_its_key(app, make_worker, listed):
    runs = []

    @app.task(name="rebuild", shared=False)
    @unique()
    def task(name):
        runs.append(name)

    worker = make_worker()
    first = task.delay("a")
    task.delay("b")
    stop(worker)
    assert listed() == "a b"
    assert task.delay("a").id == first.id
    make_worker().drain()
    assert task.delay("a").id != first.id
    assert runs == ["a", "b"]


@pytest.mark.parametrize("countdown", [None, 60])
def test_a_unique_job_frees_its_key_when_a_worker_without_the_package_takes_it(
    app, redis, make_worker, send, clock, countdown
):
    @app.task(name="rebuild", shared=False)
    @unique()
    def task(): ...

    worker = make_worker()
    first = task.apply_async(countdown=countdown)
    clock.advance(1)
    send("newer")
    worker.run_sidecar()
    if countdown:
        worker.step()  # Schedules it.
    clock.advance(1)
    stop(worker)
    assert task.apply_async(countdown=countdown).id == first.id
    redis.client.zadd("unacked_index", {"prefetched": 1})
    assert task.apply_async(countdown=countdown).id == first.id
    assert first.id in redis.client.rpop("jobs")
    assert task.apply_async(countdown=countdown).id != first.id


def test_many_scheduled_unique_jobs_keep_their_keys_until_the_next_worker_starts(
    app, redis, make_worker
):
    @app.task(name="rebuild", shared=False)
    @unique(until="end")
    def task(number): ...

    def publish():
        return [task.apply_async([number], countdown=120).id for number in range(150)]

    worker = make_worker()
    ids = publish()
    worker.drain()
    stop(worker)
    assert redis.client.llen("jobs") == 150
    assert publish() == ids


@pytest.mark.parametrize("cost", [None, 1])
def test_a_job_that_has_yielded_resumes_and_stays_only_for_its_costs(
    app, make_worker, publish, listed, cost
):
    steps = []

    def export(name):
        for step in range(last_checkpoint(0), 2):
            steps.append(step)
            sleep(1)
            checkpoint(step + 1)

    function = limit(rate="100/s", burst=10, cost=lambda name: cost)(export) if cost else export
    app.task(name="export", shared=False, resumable=True)(function)
    worker = make_worker()
    publish("a0", "jobs", "export")
    worker.step()
    publish("a1")
    worker.run_sidecar()
    worker.context.table.worker.stopping = True
    worker.stop()
    assert (steps, listed()) == ([0], "a1" if cost else "a0 a1")
    new = make_worker()
    new.drain()
    new.finish()
    assert steps == [0, 1]


@pytest.mark.parametrize("position", [0, 150])
def test_a_returned_job_can_be_revoked_while_no_worker_runs(
    app, clock, make_worker, publish, log, position
):
    worker = make_worker()
    names = [f"a{number}" for number in range(151)]
    for name in names:
        publish(name, task_id=name)
    stop(worker)
    clock.advance(1)
    app.control.revoke(names.pop(position))
    make_worker().drain()
    assert log.read() == names


def test_the_warning_counts_the_levels_that_stock_workers_do_not_read(
    make_worker, publish, listed, caplog
):
    worker = make_worker(strategies_priority_levels={"jobs": 3})
    publish("a-urgent", priority=0)
    publish("a1 a2")
    stop(worker)
    assert (listed(), listed(priority=1)) == ("a-urgent", "a1 a2")
    assert f"{STRANDED}jobs (2)" in caplog.text


@pytest.mark.parametrize("has_new", [False, True])
def test_a_queue_with_a_backlog_limit_shows_one_job(app, make_worker, publish, listed, has_new):
    worker = make_worker("jobs,mail", strategies_max_backlog={"jobs": 10})
    publish("a1 a2 a3")
    publish("b1 b2", "mail")
    worker.run_sidecar()
    publish("c1" if has_new else "")
    worker.context.close()
    assert (listed(), listed("mail")) == ("c1" if has_new else "a3", "b1 b2")


def test_a_worker_that_is_out_of_time_returns_one_job_of_each_queue(
    make_worker, publish, listed, monkeypatch
):
    monkeypatch.setattr(context, "HAND_BACK_TIMEOUT", -1)
    worker = make_worker("jobs,mail")
    publish("a1 a2")
    publish("b1 b2", "mail")
    stop(worker)
    assert (listed(), listed("mail")) == ("a2", "b2")


@pytest.mark.parametrize("losses", [1, 2])
def test_a_lost_reply_doubles_no_job(
    make_worker, publish, listed, log, monkeypatch, caplog, losses
):
    worker = make_worker()
    publish("a1 a2 a3 a4 a5")
    run_script, lost = Store.run_script, []

    def lose_reply(self, name, *arguments, **options):
        reply = run_script(self, name, *arguments, **options)
        if name == "hand_back" and reply and len(lost) < losses:
            lost.append(reply)
            raise ConnectionLost("lost")
        return reply

    monkeypatch.setattr(stock, "PAGE_SIZE", 2)
    monkeypatch.setattr(Store, "run_script", lose_reply)
    stop(worker)
    assert listed() == ("a1 a2 a3 a4 a5" if losses == 1 else "a2 a3 a4 a5")
    assert ("Cannot hand this worker's queues back: lost" in caplog.text) == (losses == 2)
    make_worker().drain()
    assert log.read() == ["a1", "a2", "a3", "a4", "a5"]


# The script


@pytest.fixture
def fleet(redis, clock):
    fleet = Fleet(redis)
    fleet.heartbeat("worker", slots=1)
    fleet.store.set_queue_options("jobs", FAIR)
    yield fleet
    fleet.close()


def read_list(fleet):
    return [get_name(raw) for raw in reversed(fleet.client.lrange("jobs", 0, -1))]


def after_first_batch(fleet, monkeypatch, action):
    """Call *action* once, when a hand-back has moved two jobs."""
    run_script, actions = fleet.store.run_script, [action]

    def run_and_act(name, *arguments, **options):
        reply = run_script(name, *arguments, **options)
        if name == "hand_back" and reply and actions:
            actions.pop()()
        return reply

    monkeypatch.setattr(stock, "PAGE_SIZE", 2)
    monkeypatch.setattr(fleet.store, "run_script", run_and_act)


def test_workers_that_stop_together_share_the_bound_and_take_the_newest(fleet):
    fleet.publish(f"a*{MAX_HANDED_BACK + 10} b*2")
    fleet.classify()
    for _ in range(2):
        fleet.store.hand_back("jobs")
    newest = [f"a{number}" for number in range(13, MAX_HANDED_BACK + 11)]
    assert read_list(fleet) == [*newest, "b1", "b2"]
    fleet.client.delete("jobs")
    fleet.store.hand_back("jobs")
    assert read_list(fleet) == []


def test_each_deploy_has_the_whole_bound(make_worker, publish, listed):
    publish("a1 a2")
    for _ in range(2):
        stop(make_worker(strategies_max_backlog=10))
        assert listed() == "a2"


def test_a_paused_tenant_with_a_flood_leaves_room_for_the_others(fleet, command, monkeypatch):
    monkeypatch.setattr(stock, "MAX_CONSIDERED", 20)
    fleet.publish("a*3 b*50")
    fleet.classify()
    command("pause --tenant b")
    fleet.store.hand_back("jobs")
    assert read_list(fleet) == ["a1", "a2", "a3"]


def test_a_worker_that_starts_ends_the_hand_back(fleet, monkeypatch):
    fleet.publish("a*5")
    fleet.classify()
    after_first_batch(fleet, monkeypatch, lambda: fleet.heartbeat("new", queues=("jobs",)))
    fleet.store.hand_back("jobs")
    assert read_list(fleet) == ["a4", "a5"]
    assert fleet.drain() == "a1 a2 a3 a4 a5"


def test_a_pause_that_ends_halfway_does_not_change_the_order(fleet, command, monkeypatch):
    fleet.publish("a*5")
    fleet.classify()
    command("pause --tenant a")
    after_first_batch(fleet, monkeypatch, lambda: command("resume --tenant a"))
    fleet.store.hand_back("jobs")
    assert fleet.drain() == "a1 a2 a3 a4 a5"


def test_a_second_worker_waits_for_the_jobs_that_the_first_has_left_in_the_outbox(fleet):
    fleet.publish("a*2")
    fleet.fetch(2)
    fleet.slots["a2"].requeue(RequeueReason.INTERRUPTED)  # Its message must be rewritten.
    fleet.slots["a1"].requeue()
    for reference in ("a2", "a1"):
        assert fleet.store.run_script("hand_back", "jobs", 0, reference) == 1
    fleet.store.return_jobs()
    assert read_list(fleet) == ["a1", "a2"]


def test_a_call_moves_about_a_megabyte(fleet):
    for name in "abcd":
        fleet.client.lpush("jobs", json.dumps({"body": "x" * 500_000, "headers": {"id": name}}))
    fleet.classify()
    assert fleet.store.run_script("hand_back", "jobs", 0, *"dcba") == 2
    fleet.store.hand_back("jobs")
    assert read_list(fleet) == list("abcd")


def test_the_data_of_a_newer_layout_is_left_alone(fleet):
    fleet.publish("a*2")
    fleet.classify()
    fleet.client.set(fleet.store.keys.layout, LAYOUT_VERSION + 1)
    fleet.store.hand_back("jobs")
    assert read_list(fleet) == []


def test_jobs_stay_if_a_foreign_key_has_the_name_of_the_list(fleet):
    fleet.publish("a*2")
    fleet.classify()
    fleet.client.set("jobs", "foreign")
    fleet.store.hand_back("jobs")
    fleet.client.delete("jobs")
    assert fleet.drain() == "a1 a2"


@pytest.mark.slow
@pytest.mark.parametrize("evicts", [False, True])
def test_a_nearly_full_redis_gets_one_job_back(start_redis, evicts):
    server = start_redis(keep=False)
    fleet = Fleet(server)
    fleet.heartbeat("worker", slots=1)
    fleet.store.set_queue_options("jobs", FAIR)
    fleet.publish("a*3")
    fleet.classify()
    server.client.set("ballast", "x" * 20_000_000)
    server.client.config_set("maxmemory", int(server.client.info("memory")["used_memory"] / 0.85))
    if evicts:  # What it evicts may be results, and no cache.
        fill_cache(fleet)
    fleet.store.hand_back("jobs")
    fleet.close()
    assert read_list(fleet) == ["a3"]


# Real workers


@pytest.mark.parametrize(
    ("pool", "signum"),
    [
        ("prefork", signal.SIGTERM),
        ("prefork", signal.SIGQUIT),
        ("threads", signal.SIGQUIT),
        ("solo", signal.SIGTERM),
        ("asyncio", signal.SIGTERM),
        ("gevent", signal.SIGTERM),
    ],
)
def test_a_stock_worker_runs_the_backlog_after_a_revert(
    app, redis, start_worker, publish, log, pool, signum
):
    publish("a0", "jobs", "work", 3)
    publish("a1 b1 a2")
    worker = start_worker(pool=pool, strategies_heartbeat_interval=0.5)
    log.wait(1)
    wait_until(lambda: not redis.client.llen("jobs"), "the backlog is classified")
    worker.end(signum)
    start_worker(stock=True, pool="solo")
    assert sorted(log.wait(4)) == ["a0", "a1", "a2", "b1"]
    assert Client(app).get_backlog("jobs").total == 0
