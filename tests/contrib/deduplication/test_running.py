"""Unique and debounced jobs on workers."""

from __future__ import annotations

import json

import pytest
from celery import chord

from celery_strategies import Backoff, checkpoint, debounce, unique
from tests.contrib.deduplication.project import register_tasks
from tests.support.records import get_records
from tests.support.waiting import wait_until

PROJECT = "tests.contrib.deduplication.project"


@pytest.fixture
def tasks(app, redis):
    register_tasks(app, redis.url)
    return app.tasks


@pytest.fixture
def open_gate(tmp_path):
    return (tmp_path / "gate").touch


def wait_until_ready(app, *results):
    """Wait for results by polling, and return their states."""

    def get_states():
        states = [app.backend.get_state(result.id) for result in results]
        return set(states) <= {"SUCCESS", "FAILURE", "REVOKED"} and states

    return wait_until(get_states, "the jobs have ended", 60)


def test_a_key_is_held_until_the_start(redis, tasks, make_worker, log):
    first = tasks["until_start"].delay("a")
    assert tasks["until_start"].delay("a").id == first.id
    worker = make_worker()
    worker.drain()
    second, third = tasks["until_start"].delay("a"), tasks["until_start"].delay("a")
    assert first.id != second.id == third.id
    for _ in range(2):
        worker.finish()
        worker.drain()
    assert third.state == "SUCCESS"
    assert (log.read(), redis.client.keys("*:unique*")) == (["a", "a"], [])


def test_a_key_is_held_until_any_end_including_retries(
    app, redis, tasks, start_worker, log, open_gate
):
    endings = ["succeed", "fail", "retry", "kill", "time limit", "terminate"]
    start_worker(project=PROJECT, slots=len(endings))
    results = {
        ending: tasks["until_end"].apply_async([ending])
        for ending in endings
        if ending != "time limit"
    }
    assert "retry 1" in log.wait(len(endings))
    assert all(
        tasks["until_end"].delay(ending).id == result.id for ending, result in results.items()
    )
    results["time limit"] = tasks["until_end"].apply_async(["time limit"], time_limit=0.5)
    results["terminate"].revoke(terminate=True)
    open_gate()
    states = wait_until_ready(app, *map(results.get, endings))
    assert states == ["SUCCESS", "FAILURE", "SUCCESS", "FAILURE", "FAILURE", "REVOKED"]
    wait_until(lambda: not redis.client.keys("*:unique*"), "all keys are free")


def test_only_a_jobs_own_result_ends_its_key(app, redis, make_worker):
    """Each run calls the task once while it runs, and once between its result and its ack."""
    backlogs = []

    def call(*_):
        if len(backlogs) < 6:  # Otherwise a failure of this test would never end.
            rebuild.apply_async(task_id="reused")
            backlogs.append(redis.client.llen("jobs"))

    @app.task(shared=False, ignore_result=False, on_success=staticmethod(call))
    @unique(until="end")
    def rebuild():
        call()

    rebuild.apply_async(task_id="reused")
    make_worker().drain()
    assert backlogs == [0, 1, 0, 0]


def test_the_children_of_jobs_whose_tenant_is_unknown_are_not_merged(app, make_worker):
    children = set()

    @app.task(shared=False)
    @unique()
    def child(): ...

    @app.task(shared=False)
    def parent():
        children.add(child.apply_async(queue="other").id)

    worker = make_worker(strategies_fair_share=lambda job: 1 / 0 if "parent" in job.task else None)
    parent.delay()
    parent.delay()
    worker.drain()
    assert len(children) == 2


def test_a_chain_and_a_chord_of_equal_steps_complete(app, tasks, make_worker, log):
    step = tasks["step"].si
    results = [step().delay(), (step() | step()).delay(), chord([step(), step()], step()).delay()]
    make_worker().drain()
    assert wait_until_ready(app, *results) == ["SUCCESS"] * 3
    assert len(log.read()) == 6


@pytest.mark.slow
def test_a_stock_worker_frees_a_key_when_it_receives_the_job(redis, tasks, send, start_worker, log):
    first = tasks["until_end"].delay("succeed")
    send("a b c d e f g h")
    start_worker(project=PROJECT, stock=True, pool="solo", worker_prefetch_multiplier=1)
    log.wait(1)
    assert redis.client.llen("jobs")
    assert tasks["until_end"].delay("succeed").id != first.id


def test_debounced_calls_run_once_and_a_call_during_the_run_afterwards(
    clock, tasks, make_worker, log, command
):
    worker = make_worker(slots=2)
    first = tasks["edit"].delay("a")
    worker.run_for(clock, 1.5)
    assert tasks["edit"].delay("b").id == first.id
    worker.run_for(clock, 1.99)
    assert log.read() == []
    worker.run_for(clock, 0.02)
    third = tasks["edit"].delay("c")
    worker.run_for(clock, 3)
    assert log.read() == ["b"]
    assert "debounce of edit" in command(f"explain {third.id}")
    assert tasks["edit"].delay("d").id == third.id != first.id
    worker.finish(*worker.busy_slots)
    worker.run_for(clock, 3)
    worker.stop()
    assert [first.result, third.result] == log.read() == ["b", "d"]


@pytest.mark.slow
def test_debounced_coroutines_do_not_overlap_in_the_asyncio_pool(
    tasks, start_worker, log, open_gate, command
):
    start_worker(project=PROJECT, pool="asyncio", slots=2)
    command(
        "pause --queue jobs"
    )  # On a busy machine, two calls may be further apart than the wait.
    first = tasks["draft"].delay("a")
    wait_until(lambda: "paused" in command("jobs list"), "the first wait is over")
    second = tasks["draft"].delay("b")
    command("resume --queue jobs")
    assert (log.wait(1), second.id) == (["b"], first.id)
    third = tasks["draft"].delay("c")
    wait_until(
        lambda: "debounce of draft" in command(f"explain {third.id}"), "the next job is held back"
    )
    assert tasks["draft"].delay("d").id == third.id != first.id
    open_gate()
    assert [first.get(timeout=20), third.get(timeout=20)] == ["b", "d"]
    assert [entry[0] for entry in log.read()] == ["b", "b", "d", "d"]


def test_the_maximum_wait_forces_a_run_while_calls_continue(clock, tasks, make_worker, log):
    worker, results = make_worker(), []
    for number in range(8):
        results.append(tasks["bounded"].delay(str(number)))
        worker.run_for(clock, 0.4)
    # Each fourth call is the last before the maximum wait of 1.5 s ends.
    assert log.read() == ["3", "7"]
    assert [result.id for result in results] == [results[0].id] * 4 + [results[4].id] * 4
    assert {result.state for result in results} == {"SUCCESS"}


def test_the_retry_of_a_debounced_job_does_not_follow_a_later_call(
    clock, tasks, make_worker, log, command, caplog
):
    caplog.set_level("INFO")
    worker = make_worker()

    def save(text, **options):
        result = tasks["save"].apply_async([text], **options)
        worker.run_for(clock, 1)
        return result

    def run_retry():
        assert command("jobs run-now --state scheduled --force") == "1 job made due\n"
        worker.run_for(clock, 1)

    alone = save("old")
    run_retry()
    assert alone.state == "SUCCESS"
    old = save("old")
    assert save("new").state == "SUCCESS"
    run_retry()
    assert old.state == "REVOKED"
    assert log.read() == ["old 0", "old 1", "old 0", "new 0"]
    assert f"Task save[{old.id}] is discarded, because a later call has started" in caplog.text
    save("same id", task_id=old.id)
    assert log.read()[4:] == ["same id 0"]


def test_a_superseded_job_leaves_the_result_of_a_later_job_with_its_id(
    redis, clock, tasks, make_worker, log, command
):
    worker = make_worker()
    for text in ("old", "invalid"):
        tasks["save"].apply_async([text], task_id="same")
        worker.run_for(clock, 1)
    assert command("jobs run-now --state scheduled --force") == "1 job made due\n"
    worker.run_for(clock, 1)
    assert get_records(redis, "running") + get_records(redis, "scheduled") == []
    assert json.loads(redis.client.get("celery-task-meta-same"))["status"] == "FAILURE"
    assert log.read() == ["old 0", "invalid 0"]


def test_the_retry_of_a_moved_debounced_job_follows_it(clock, tasks, make_worker, log, command):
    for text in ("first", "old"):
        tasks["save"].delay(text)
    command("jobs move --to other --create --force")
    make_worker("other").run_for(clock, 1)
    assert log.read() == ["old 0"]
    assert "scheduled" in command("jobs list --queue other")


@pytest.mark.parametrize("obstacle", [None, "state", "expiry"])
def test_a_job_that_backs_off_stands_for_later_calls_if_it_will_start_over(
    app, make_worker, obstacle
):
    @app.task(shared=False, resumable=obstacle == "state")
    @unique()
    def sync():
        checkpoint(1)
        raise Backoff

    first = sync.apply_async(expires=30 if obstacle == "expiry" else None)
    make_worker().drain()
    assert (sync.delay().id == first.id) == (obstacle is None)


@pytest.mark.parametrize(
    ("calls", "delay", "expected"),
    [
        ("plain link_error", 0, [1]),
        ("plain link", 0, [1]),
        ("plain link plain", 0, [1, 2]),
        ("link_error plain", 3, [1]),
        ("link plain", 3, [1, 0]),
    ],
)
def test_a_debounced_job_runs_after_a_newer_one_only_if_others_wait_for_it(
    app, make_worker, clock, calls, delay, expected
):
    saved = []

    @app.task(shared=False)
    @debounce(2, key=lambda number: "document")
    def save(number):
        saved.append(number)

    worker = make_worker()
    for number, kind in enumerate(calls.split()):
        save.apply_async(
            [number], **{} if kind == "plain" else {kind: app.tasks["work"].si("next")}
        )
    for seconds in (delay, 3):
        clock.advance(seconds)
        worker.context.store.promote_scheduled(["jobs"])
        worker.drain()
    assert saved == expected
