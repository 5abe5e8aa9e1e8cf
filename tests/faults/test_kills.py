"""What becomes of jobs when processes are killed."""

from __future__ import annotations

import json
import os
import signal

import pytest
from celery.exceptions import WorkerLostError

from celery_strategies.admin.dead import choose, retry
from celery_strategies.broker.connect import open_store
from tests.faults.conftest import kill_all, left_in, part_of, wait_until_done
from tests.support.waiting import wait_until

PROJECT = "tests.faults.project"
#: For a worker whose tasks are all acknowledged early: there a fetch does that, too.
ALL_EARLY = {"task_annotations": {"*": {"acks_late": False}}}


def dead_letters(redis):
    return [letter["reason"] for _, letter in redis.client.xrange("strategies:{jobs}:dead")]


# A child


def test_an_early_acknowledged_job_whose_child_is_killed_fails_and_runs_once(
    app, start_worker, send, log
):
    start_worker(slots=2, project=PROJECT)
    result = app.send_task("early", ("long", 60), queue="jobs")
    pid = int(log.wait(1)[0].split()[1])
    os.kill(pid, signal.SIGKILL)
    with pytest.raises(WorkerLostError, match="SIGKILL"):
        result.get(timeout=20)
    send("next", task="work")
    assert log.wait(2)[1:] == ["next"]


def test_a_late_acknowledged_job_whose_child_is_killed_runs_again(redis, start_worker, send, log):
    start_worker()
    send("a", task="die")
    send("b", task="late")
    assert log.wait(4) == ["a", "b", "b done", "a"]
    wait_until_done(redis)
    assert not dead_letters(redis)


@pytest.mark.parametrize("pool", ["prefork", "threads"])
@pytest.mark.parametrize("settings", [{}, ALL_EARLY], ids=["mixed", "early"])
def test_a_job_whose_process_is_killed_before_it_starts_is_the_next_one(
    redis, app, start_worker, send, log, pool, settings
):
    worker = start_worker(project=PROJECT, pool=pool, **settings)
    app.send_task("unlucky", ("a",), queue="jobs")
    send("b")
    if pool == "threads":  # Its main process has died. The pulse has seen to the job.
        worker.wait()
        assert redis.client.llen("jobs") == 2
        start_worker(project=PROJECT, pool=pool, **settings)
    assert log.wait(2) == ["a", "b"]
    wait_until_done(redis)


def test_a_message_that_kills_its_processes_becomes_a_dead_letter_and_can_be_retried(
    redis, app, start_worker, send, log
):
    start_worker(strategies_max_deliveries=2)
    send("poison", "jobs", "die", 2)
    send("good")
    wait_until(lambda: dead_letters(redis), "it is a dead letter")
    assert dead_letters(redis) == ["2 processes died while they ran it"]
    assert log.read() == ["poison", "good", "poison"]
    store = open_store(app.connection())
    assert retry(store, choose(store, "jobs", ())) == 1
    assert log.wait(4)[3:] == ["poison"]
    wait_until_done(redis)
    assert not dead_letters(redis)


def test_messages_that_are_broken_become_dead_letters_and_kill_nobody(
    redis, app, start_worker, send, log
):
    send("a")
    whole = json.loads(redis.client.lindex("jobs", 0))
    broken = [{"body": 5}, {"body": "x"}, {"headers": "x"}, {"properties": "x"}]
    redis.client.rpush("jobs", "[" * 100_000, *(json.dumps(whole | part) for part in broken))
    worker = start_worker()
    assert log.wait(1) == ["a"]
    assert "Process Slot" not in worker.log()
    letters = choose(open_store(app.connection()), "jobs", ())
    assert len(letters) == 5
    assert all("no Kombu message" in letter.reason for letter in letters)


# The main process


@pytest.mark.parametrize("pool", ["prefork", "threads", "solo"])
def test_the_pulse_of_a_killed_main_process_ends_all_and_returns_what_ran(
    redis, start_worker, send, log, pool
):
    slots = 1 if pool == "solo" else 3
    worker = start_worker(slots=slots, pool=pool)
    send("a b c d e", "jobs", "late", 60)
    log.wait(slots)
    worker.process.kill()
    worker.wait()
    assert not left_in(redis)
    start_worker(pool=pool)  # One slot: the order is to be seen.
    assert log.wait(slots + 1)[-1] == "a"


def test_a_worker_that_was_told_to_end_may_be_killed_often_without_harm_to_its_job(
    redis, start_worker, send, log
):
    send("long", "jobs", "late", 60)
    for times in range(1, 4):
        worker = start_worker(strategies_max_deliveries=2)
        log.wait(times)
        worker.process.terminate()
        wait_until(lambda log=worker.log: "Warm shutdown" in log(), "it shuts down")
        worker.process.kill()
        worker.wait()
    assert redis.client.llen("jobs") == 1
    assert not dead_letters(redis)


def test_a_job_during_which_main_processes_die_becomes_a_dead_letter(
    redis, start_worker, send, log
):
    send("long", "jobs", "late", 60)
    for times in (1, 2):
        assert not dead_letters(redis)
        worker = start_worker(strategies_max_deliveries=2, pool="threads")
        log.wait(times)
        worker.process.kill()
        worker.wait()
    assert len(dead_letters(redis)) == 1
    assert not redis.client.exists("jobs", "unacked")


# A whole container


def test_others_take_over_from_a_worker_whose_processes_are_all_killed(
    redis, start_worker, send, log
):
    # So long that only its closed connections can tell.
    killed = start_worker(slots=2, strategies_stale_after=3600)
    send("a b", "jobs", "late", 3600)
    log.wait(2)
    start_worker(strategies_stale_after=3600)
    kill_all(killed)
    assert log.wait(3)[2:] == ["a"]


def test_others_take_over_from_a_worker_that_falls_silent_and_it_goes_on_when_it_wakes(
    redis, app, start_worker, send, log
):
    frozen = start_worker(strategies_stale_after=2, project=PROJECT)
    app.send_task("ordered", ("a", 8), queue="jobs")  # Only the first try takes so long.
    log.wait(1)
    other = start_worker(strategies_stale_after=2, project=PROJECT)
    pids = frozen.processes()
    for pid in pids:
        os.kill(pid, signal.SIGSTOP)
    assert [entry.split()[:2] for entry in log.wait(3)] == [["a", "begins"]] * 2 + [["a", "ends"]]
    other.end()
    for pid in pids:
        os.kill(pid, signal.SIGCONT)
    send("b")  # It ends what it ran, and fetches again.
    assert log.wait(5)[3:] == ["a ends", "b"]
    wait_until_done(redis)


# The pulse


@pytest.mark.parametrize("pool", ["prefork", "solo"])
def test_a_killed_pulse_starts_again_and_no_living_job_is_repeated(
    redis, start_worker, send, log, pool
):
    worker = start_worker(pool=pool, strategies_stale_after=2)
    start_worker("other", strategies_stale_after=2)  # It looks for dead ones.
    send("long", "jobs", "late", 8)
    log.wait(1)
    (first,) = part_of(worker, "pulse")
    os.kill(first, signal.SIGKILL)
    (second,) = wait_until(lambda: [pid for pid in part_of(worker, "pulse") if pid != first])
    os.kill(second, signal.SIGSTOP)
    send("next")
    assert log.wait(3) == ["long", "long done", "next"]
    assert part_of(worker, "pulse") == [second]
