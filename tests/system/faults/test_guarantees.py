"""The guarantees of ``docs/guarantees.md`` that need real workers."""

from __future__ import annotations

import os
import signal
import time
from functools import partial

import celery
import pytest
from celery import chord
from celery.exceptions import NotRegistered, WorkerLostError

from celery_strategies import Client, JobSelector
from tests.support.stored import get_failed, get_failure_reasons
from tests.support.waiting import wait_until
from tests.support.worker import STARTUP_TIMEOUT
from tests.system.faults.conftest import wait_until_done


@pytest.fixture
def start(start_worker):
    return partial(start_worker, project="tests.system.faults.guarantees_project")


@pytest.fixture
def start_without_heartbeat(start):
    """For tests that wait until Celery's consumer logs its attempts to reconnect.

    If Celery's heartbeat event meets the outage first, Kombu retries that until Redis is back, and logs nothing.
    """
    return partial(start, "jobs", "--without-heartbeat")


# G1


def test_scheduled_jobs_survive_container_kills_while_they_are_set_aside(redis, start, send):
    send("later", countdown=3600)
    redis.client.lpush("jobs", *[redis.client.lindex("jobs", 0)] * 19_999)
    start("other")
    for _ in range(2):
        before = redis.client.llen("jobs")
        worker = start(
            wait=False,  # It must die while messages are left.
            slots=4,
            strategies_lease=2,
            strategies_lost_job_grace=0,
            task_annotations={"*": {"acks_late": False}},
        )
        wait_until(
            lambda before=before: redis.client.llen("jobs") < max(before - 300, 1),
            timeout=STARTUP_TIMEOUT,
        )
        worker.crash()
    wait_until(lambda: redis.client.zcard("strategies:workers") == 1, "both are recovered")
    # A recovered job returns to Kombu's list in a second call.
    wait_until(lambda: not redis.client.exists("strategies:outbox"), "the outbox is empty")
    assert redis.client.llen("jobs") + redis.client.zcard("strategies:{jobs}:scheduled") == 20_000


@pytest.mark.parametrize(
    ("pool", "signum"),
    [
        ("prefork", None),
        ("threads", signal.SIGKILL),
        ("prefork", signal.SIGQUIT),
        ("gevent", signal.SIGQUIT),
    ],
)
def test_a_started_acked_job_of_a_dead_worker_fails_as_a_failed_job(
    redis, app, start, log, pool, signum
):
    worker = start(pool=pool, strategies_lease=3, strategies_lost_job_grace=1)
    result = app.send_task("hang", link_error=app.signature("errback"))
    log.wait(1)
    if signum:
        worker.end(signum)
    else:
        worker.crash()
    start(pool=pool)
    assert log.wait(2)[1:] == ["errback WorkerLostError"]
    assert isinstance(result.result, WorkerLostError)
    assert [reason[:11] for reason in get_failure_reasons(redis)] == ["worker lost"]


def test_a_poison_job_fails_its_chord_and_runs_the_errback(app, start, log):
    app.conf.task_annotations = {"die": {"ignore_result": False}}
    start(slots=2, strategies_max_deliveries=2)
    header = [
        app.signature("add", (1, 2)),
        app.signature("die", ("poison", 99)).set(ignore_result=False),
    ]
    result = chord(
        header, app.signature("add", (1,)).on_error(app.signature("errback")), app=app
    ).delay()
    assert log.wait(3)[:2] == ["poison", "poison"]
    assert log.read()[2].startswith("errback")
    wait_until(lambda: result.state == "FAILURE", "the chord fails")
    assert isinstance(result.parent.results[1].result, WorkerLostError)


@pytest.mark.parametrize(
    ("task", "acks_late"),
    [("retry_when_full", False), ("retry_when_full", True), ("retry_when_full_async", False)],
)
def test_a_job_whose_retry_a_full_redis_refuses_waits_for_room(
    app, broker, start, log, task, acks_late
):
    worker = start(task_acks_late=acks_late, task_publish_retry=False)
    app.send_task(task)
    worker.wait_for_line("Redis is full")
    broker.client.config_set("maxmemory", 0)
    assert log.wait(1) == ["retried"]
    assert get_failure_reasons(broker) == []


def test_a_retry_survives_a_reconnect_while_its_queue_is_declared(
    app, broker, start_without_heartbeat, log, tmp_path
):
    worker = start_without_heartbeat()
    app.send_task("retry_after_outage_begins", (str(tmp_path / "down"),))
    log.wait(1)
    broker.stop()
    (tmp_path / "down").touch()
    log.wait(2)
    worker.wait_for_line("Trying again in 4.")
    broker.start()
    assert log.wait(3) == ["attempt 0", "retrying", "attempt 1"]


def test_a_failure_is_reported_once_the_result_backend_is_back(redis, app, start_redis, start):
    backend = start_redis()
    backend.client.execute_command("ACL SETUSER default -@write")
    worker = start(result_backend=backend.url, strategies_lease=2)
    job = app.send_task("add", (1, 2))
    worker.wait_for_line("Cannot report the end of job")
    backend.client.execute_command("ACL SETUSER default +@write")
    assert "FAILURE" in wait_until(lambda: backend.client.get(f"celery-task-meta-{job.id}"))
    assert "cannot record the outcome" in get_failure_reasons(redis)[0]


@pytest.mark.parametrize("acks_late", [False, True])
def test_a_job_whose_retry_is_published_does_not_fail_with_the_result_backend(
    redis, app, start_redis, start, send, log, acks_late
):
    start(result_backend=start_redis().url, task_acks_late=acks_late)
    app.send_task("retry_while_backend_fails")
    log.wait(2)
    send("next")
    assert log.wait(3) == ["attempt 0", "attempt 1", "next"]
    assert not get_failure_reasons(redis)


@pytest.mark.parametrize("acks_late", [False, True])
def test_a_terminated_job_keeps_its_slot_until_its_outcome_is_stored(
    redis, app, start, send, log, acks_late
):
    worker = start(pool="gevent", task_acks_late=acks_late)
    wait_until(lambda: app.control.ping([worker.name]), "remote control is ready")
    job = app.send_task("hang_with_slow_revoke")
    log.wait(1)
    send("next")
    app.control.revoke(job.id, terminate=True)
    assert log.wait(3) == ["started", "stored", "next"]
    assert not get_failure_reasons(redis)


def test_a_terminated_job_whose_outcome_cannot_be_stored_is_reported_later(redis, app, start, log):
    worker = start(pool="gevent")
    wait_until(lambda: app.control.ping([worker.name]), "remote control is ready")
    job = app.send_task("hang_with_failing_revoke")
    log.wait(1)
    app.control.revoke(job.id, terminate=True)
    wait_until(lambda: job.state == "REVOKED", "a slot has reported the job")
    assert get_failure_reasons(redis) == []


# G2


def test_a_worker_with_a_long_interval_keeps_its_job_over_a_restart_and_recovers_others(
    broker, start, send, log
):
    settings = {"strategies_heartbeat_interval": 1, "strategies_lease": 4}
    start(**settings)
    send("pay", "jobs", "late", 100)
    log.wait(1)
    start(**settings)
    doomed = start("other", **settings)
    broker.restart()
    doomed.crash()
    workers = broker.client.keys("strategies:worker:*")
    assert {broker.client.hget(key, "interval_ms") for key in workers} == {"1000"}
    wait_until(lambda: broker.client.zcard("strategies:workers") == 2, "the dead worker is gone")
    send("next")
    assert log.wait(2) == ["pay", "next"]


def test_a_disconnected_worker_keeps_its_job_while_its_lease_lasts(
    broker, proxy, start, start_redis, send, log
):
    start(broker_url=proxy.url, strategies_lease=3600)
    send("pay", "jobs", "late", 100)
    log.wait(1)
    short_lease = start("other", strategies_lease=4)
    observer = start(strategies_lease=2)
    proxy.redirect(start_redis().port)
    broker.client.client_kill_filter(_type="normal", skipme=True)
    broker.client.client_kill_filter(_type="pubsub")
    short_lease.crash()
    observer.wait_for_line(f"Worker {short_lease.name} has died")
    send("next")
    assert log.wait(2) == ["pay", "next"]


@pytest.mark.timeout(180)
@pytest.mark.parametrize(
    ("fault", "lease", "seconds"), [("cut", 10, 5), ("silent", 10, 5), ("cut", None, 15)]
)
def test_a_worker_outlasts_an_outage_of_half_its_lease_but_not_a_long_one(
    broker, proxy, start, send, log, fault, lease, seconds
):
    """With the default lease and a grace period, the worker outlasts a long one too: see ``test_outages.py``."""
    worker = start(broker_url=proxy.url, strategies_lease=lease, strategies_lost_job_grace=0)
    send("pay", "jobs", "late", 600)
    log.wait(1)
    [worker_id] = broker.client.zrange("strategies:workers", 0, -1)
    get_lease_end = partial(broker.client.zscore, "strategies:workers", worker_id)
    start()

    proxy.set_mode(fault)
    time.sleep(seconds)
    lease_end = get_lease_end()
    proxy.set_mode("healthy")
    wait_until(
        lambda: (get_lease_end() or 0) > lease_end + 2000 * seconds, "the old lease has run out", 40
    )
    assert log.read() == ["pay"]

    proxy.set_mode(fault)
    assert log.wait(2, timeout=50) == ["pay", "pay"]
    proxy.set_mode("healthy")
    worker.wait_for_line("This worker lost its lease")


@pytest.mark.parametrize("ends", ["within its lease", "after its lease"])
def test_a_job_whose_worker_misses_its_terminate_succeeds_and_is_listed_as_cancelled(
    app, broker, proxy, start, log, tmp_path, ends
):
    app.conf.update(strategies_history=5, task_ignore_result=False)
    cut_off = start(broker_url=proxy.url, strategies_lease=5)
    result = app.send_task("late_until", (str(tmp_path / "end"),), queue="jobs")
    log.wait(1)
    other = start()
    wait_until(lambda: app.control.ping([other.name]), "remote control works")

    def list_cancelled():
        return [job.id for job in Client(app).list_jobs(JobSelector(states=["cancelled"])).jobs]

    proxy.set_mode("cut")
    # Celery's command reads the state and then stores REVOKED, so a success must not come in between.
    assert app.control.revoke(result.id, terminate=True, reply=True, limit=1, timeout=30)
    if ends == "after its lease":
        wait_until(list_cancelled, "the other worker has recovered the job")
    (tmp_path / "end").touch()
    cut_off.wait_for_line("succeeded in")
    wait_until(list_cancelled, "the other worker has recovered the job")
    proxy.set_mode("healthy")
    cut_off.wait_for_line("This worker lost its lease")
    wait_until_done(broker)

    assert log.read() == ["first"]
    assert list_cancelled() == [result.id]
    assert app.AsyncResult(result.id).state == "SUCCESS"


@pytest.fixture
def run_first_step_twice(app, proxy, start, log, tmp_path):
    """Publish a canvas around a step with ``acks_late``, whose worker then loses its lease. Wait for both copies."""

    def run(build_canvas):
        cut_off = start(broker_url=proxy.url, strategies_lease=3)
        build_canvas(app.signature("late_until", (str(tmp_path / "end"),))).delay()
        log.wait(1)
        other = start()
        proxy.set_mode("cut")
        assert log.wait(2) == ["first", "first"]
        proxy.set_mode("healthy")
        cut_off.wait_for_line("This worker lost its lease")
        (tmp_path / "end").touch()
        for worker in (cut_off, other):
            worker.wait_for_line("succeeded in")

    return run


@pytest.mark.parametrize("canvas", ["chain", "callback"])
def test_an_expired_lease_also_repeats_later_steps_without_acks_late(
    app, run_first_step_twice, log, canvas
):
    second, third = (app.tasks["work"].si(name) for name in ("second", "third"))
    if canvas == "chain":
        run_first_step_twice(lambda first: first | second | third)
    else:
        run_first_step_twice(lambda first: first.set(link=second.set(link=third)))
    assert sorted(log.wait(6)) == ["first", "first", "second", "second", "third", "third"]


def test_before_celery_5_7_a_chord_counts_a_repeated_member_twice(
    app, broker, run_first_step_twice, send, log
):
    work = app.tasks["work"]
    waiting = work.si("waiting").set(queue="held")
    run_first_step_twice(lambda first: chord([first, waiting], work.si("body"), app=app))
    send("end")
    wait_until(lambda: "end" in log.read(), "the last job has started")
    wait_until_done(broker)
    assert ("body" in log.read()) == (celery.VERSION < (5, 7))


def test_a_suspended_worker_loses_its_lease_and_names_its_jobs_when_resumed(app, start, log):
    app.conf.update(strategies_single_active_consumer=["jobs"], strategies_lease=3)
    frozen = start()
    job = app.send_task("late", ("a", 100))
    log.wait(1)
    start()
    os.killpg(frozen.process.pid, signal.SIGSTOP)  # The sidecar is in another process group.
    assert log.wait(2) == ["a", "a"]
    os.killpg(frozen.process.pid, signal.SIGCONT)
    frozen.wait_for_line(f"may have been reported as lost: late[{job.id}]")


def test_a_lock_passes_on_when_its_holders_only_slot_is_suspended(app, start, send, log, redis):
    app.conf.strategies_single_active_consumer = ["jobs"]
    start()
    app.send_task("hang", (0,))
    pid = int(log.wait(1)[0])
    start()
    os.kill(pid, signal.SIGSTOP)
    send("next")
    assert log.wait(2)[1] == "next"


# G3


@pytest.mark.parametrize("signum", [signal.SIGKILL, signal.SIGSTOP])
def test_a_hard_time_limit_fires_without_redis(app, broker, start, log, signum):
    worker = start()
    result = app.send_task("hang", time_limit=3)
    pid = int(log.wait(1)[0])
    broker.process.send_signal(signum)
    wait_until(lambda: pid not in worker.processes(), "the child is killed")
    wait_until(lambda: result.state == "FAILURE", "the failure is stored")


def test_retrying_coroutines_do_not_delay_time_limits_during_an_outage(
    app, broker, start, log, tmp_path
):
    start(pool="asyncio", slots=3, strategies_lease=60)
    for is_automatic in (False, True):
        app.send_task("retry_async", (str(tmp_path / "down"), is_automatic))
    result = app.send_task("hang_async", time_limit=3)
    log.wait(3)
    broker.stop()
    (tmp_path / "down").touch()
    wait_until(lambda: result.state == "FAILURE", "the time limit ends the job")
    broker.start()
    assert log.wait(5)[3:] == ["attempt 1", "attempt 1"]


def test_a_job_that_redis_has_forgotten_is_listed_and_terminated(redis, app, start, log):
    worker = start()
    job = app.send_task("hang")
    pid = int(log.wait(1)[0])
    redis.client.delete(*redis.client.keys("strategies:*"))
    [active] = app.control.inspect([worker.name], timeout=10).active()[worker.name]
    assert active["id"] == job.id
    job.revoke(terminate=True)
    wait_until(lambda: pid not in worker.processes(), "the child is terminated")


def test_a_dead_child_is_replaced_only_when_redis_is_reachable_again(
    app, broker, start_without_heartbeat, send, log
):
    worker = start_without_heartbeat(strategies_lease=600)
    job = app.send_task("hang")
    pid = int(log.wait(1)[0])
    before = set(worker.processes())
    broker.client.execute_command("ACL", "SETUSER", "default", "resetpass", ">secret")
    # The main process closes its own connection after two idle seconds, so it may or may not have one.
    broker.client.client_kill_filter(_type="normal", skipme=True)
    os.kill(pid, signal.SIGKILL)
    wait_until(lambda: job.state == "FAILURE", "the result backend, another server, is told")
    # Celery's consumer serves as a clock: the pool is supervised many times between its attempts.
    broker.client.client_kill_filter(_type="pubsub")
    worker.wait_for_line("Trying again in 4.")
    assert set(worker.processes()) == before - {pid}

    broker.client.execute_command("ACL", "SETUSER", "default", "nopass")
    send("next")
    assert log.wait(2)[1:] == ["next"]
    assert [record.id for record in get_failed(broker)] == [job.id]


def test_a_dead_child_is_replaced_while_celerys_consumer_cannot_connect(
    broker, start_without_heartbeat, send, log
):
    """Celery's event loop stands still meanwhile, so the pool's own thread must replace the child."""
    worker = start_without_heartbeat(reconnect_url="redis://127.0.0.1:1")
    broker.client.client_kill_filter(_type="pubsub")
    worker.wait_for_line("Trying again in")
    send("a", task="die")
    assert log.wait(2) == ["a", "a"]
    assert worker.log().count("Connected to redis") == 1


def test_remote_control_does_not_sit_out_its_backoff(app, broker, start_without_heartbeat):
    worker = start_without_heartbeat()
    broker.stop()
    worker.wait_for_line("Trying again in 8.")
    broker.start()
    wait_until(
        lambda: worker.log().count("Connected to redis") == 2,
        "the consumer reconnects",
        timeout=7,
        scale_timeout=False,
    )


# G4 and G5


@pytest.mark.parametrize(
    "settings",
    [{"strategies_group_mode": "fifo"}, {"strategies_single_active_consumer": ["jobs"]}],
    ids=["group", "single"],
)
def test_a_sequence_waits_for_retries_and_rates_and_the_commands_show_why(
    app, start, log, command, settings
):
    jobs = [("again", "1", 2), ("hourly", "2"), ("work", "3"), ("hourly", "4"), ("work", "5")]
    last = [
        app.send_task(task, arguments, headers={"group_key": "g"}) for task, *arguments in jobs
    ][-1]
    start(slots=2, **settings)
    log.wait(5)
    wait_until(lambda: "rate of hourly is at its limit" in command(f"explain {last.id}"))
    assert "an earlier one waits for a limit" in command(f"explain {last.id}")
    assert '"throttled": 2' in command("status --json")
    assert log.read() == ["1", "1", "1", "2", "3"]


def test_a_retry_that_raises_nothing_keeps_its_position(app, start, send, log):
    app.send_task("retry_quietly")
    send("second")
    start(strategies_single_active_consumer=["jobs"])
    assert log.wait(3) == ["first", "first", "second"]


def test_expired_and_revoked_jobs_use_up_no_rate(app, start, log):
    worker = start()
    app.control.revoke("revoked", destination=[worker.name], reply=True, timeout=10)
    app.send_task("hourly", ("revoked",), task_id="revoked")
    app.send_task("hourly", ("expired",), expires=-1)
    app.send_task("hourly", ("fresh",))
    assert log.wait(1) == ["fresh"]


# G7


def test_only_the_job_that_dies_as_the_sole_suspect_is_poison(redis, app, start, log, tmp_path):
    app.conf.strategies_max_deliveries = 1
    jobs = {
        name: app.send_task("suspect", (name, str(tmp_path / "barrier")))
        for name in ("a", "poison", "b")
    }
    for _ in range(2):
        assert not get_failure_reasons(redis)
        start(pool="threads", slots=3, wait=False).wait()
    start(pool="threads", slots=3)
    wait_until(lambda: {"a done", "b done"} <= set(log.read()), "the innocent jobs finish")
    assert [record.id for record in get_failed(redis)] == [jobs["poison"].id]


def test_an_unknown_task_waits_for_a_worker_that_knows_it(redis, app, start_worker, start, log):
    old = start_worker(strategies_unknown_task_grace=300)
    app.send_task("hang", (0,))
    old.wait_for_line("is not registered on this worker")
    old.end()
    start()
    log.wait(1)
    assert not get_failure_reasons(redis)


def test_an_unknown_task_fails_after_the_grace_period_unless_a_busy_worker_knows_it(
    redis, app, start_worker, start, log
):
    start()
    app.send_task("hang")
    log.wait(1)
    start_worker(strategies_unknown_task_grace=1)
    known = app.send_task("hourly", ("a",))
    unknown = app.send_task("typo", countdown=3)
    with pytest.raises(NotRegistered):
        unknown.get(timeout=20)
    assert get_failure_reasons(redis) == ["unknown task 'typo'"]
    assert known.state == "PENDING"


def test_a_worker_that_does_not_know_a_task_gives_up_the_lock_of_its_queue(
    app, start_worker, start, send, log
):
    app.conf.strategies_single_active_consumer = ["jobs"]
    start_worker()
    send("first")
    log.wait(1)
    start()
    app.send_task("hourly", ("new",))
    send("behind")
    assert log.wait(3, timeout=60) == ["first", "new", "behind"]


# Warnings


@pytest.mark.parametrize("is_safe", [False, True])
def test_settings_that_endanger_jobs_are_logged_at_startup(start_redis, start, is_safe):
    server = start_redis(
        "--maxmemory-policy", "noeviction" if is_safe else "allkeys-lru", keep=is_safe
    )
    log = start(broker_url=server.url).log()
    assert ["policy is allkeys-lru" in log, "appendonly no" in log] == [not is_safe] * 2
