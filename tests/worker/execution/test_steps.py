"""The way of a job through Redis, one step of an in-process worker at a time."""

from __future__ import annotations

import threading

import psutil

from tests.support.records import get_records


def test_a_slot_holds_one_job_and_its_next_fetch_acks_it(redis, make_worker, send, log):
    send("a b", "jobs", "late", 60)
    worker = make_worker()
    assert worker.step()
    assert (log.read(), len(get_records(redis, "running")), redis.client.llen("jobs")) == (
        ["a"],
        1,
        1,
    )
    worker.finish()
    assert worker.step()
    assert (log.read(), len(get_records(redis, "running"))) == (["a", "a done", "b"], 1)
    worker.finish()
    assert not worker.step()
    assert not redis.client.exists("strategies:records", "jobs")


def test_a_scheduled_job_runs_once_it_is_due_and_the_sidecar_has_promoted_it(
    clock, make_worker, send, log
):
    send("later", countdown=3600)
    send("now")
    worker = make_worker()
    worker.drain()
    clock.advance(3599.99)
    worker.drain()
    assert log.read() == ["now"]
    clock.advance(0.02)
    assert not worker.step()
    worker.run_sidecar()
    assert worker.step()
    assert log.read() == ["now", "later"]


def test_the_job_of_a_dead_worker_runs_again_when_the_lease_has_expired(
    clock, make_worker, send, log
):
    send("a", "jobs", "late", 60)
    dead, survivor = make_worker(strategies_lease=10), make_worker()
    dead.drain()
    dead.die()
    runs = []
    for _ in range(11):
        clock.advance(0.95)
        survivor.drain()
        runs.append(len(log.read()))
    assert runs == [1] * 10 + [2]


def test_a_stopped_worker_has_acked_its_jobs_and_left_the_rest(redis, make_worker, send, log):
    send("a b", "jobs", "late", 60)
    worker = make_worker()
    worker.drain()
    worker.stop()
    assert (log.read(), redis.client.llen("jobs")) == (["a", "a done"], 1)
    assert not redis.client.exists("strategies:records", "strategies:workers")


def test_an_in_process_worker_starts_no_thread_or_process(make_worker, send, log):
    def describe():
        return set(threading.enumerate()), set(psutil.Process().children())

    threads, children = describe()
    send("a")
    make_worker().drain()
    assert log.read() == ["a"]
    assert describe()[0] <= threads
    assert describe()[1] <= children
