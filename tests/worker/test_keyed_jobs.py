"""Unique jobs, debounce, back-offs and costs."""

from __future__ import annotations

import json
import threading
from collections import Counter
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import pytest
from celery import chord

from celery_strategies import Backoff, checkpoint, debounce, unique
from celery_strategies.admin import Client, JobSelector
from tests.support.records import get_records
from tests.support.waiting import wait_until
from tests.worker.keyed_project import register_tasks

PROJECT = "tests.worker.keyed_project"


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


def test_a_backoff_belongs_to_the_attempt_that_raises_it(redis, clock, tasks, make_worker, log):
    worker = make_worker(slots=2)
    outer = tasks["outer"].delay()
    worker.drain()
    assert outer.result == "FAILURE"
    result = tasks["overlap"].delay()
    worker.drain()
    assert (worker.busy_slots, len(log.read())) == ([0, 1], 2)
    worker.finish(0)
    worker.drain()
    assert len(get_records(redis, "running")) == 1
    worker.finish(1)
    worker.run_for(clock, 2)
    assert (result.state, log.read()) == ("SUCCESS", ["attempt"] * 3)


class Api(ThreadingHTTPServer):
    """Answers 429 to the sixth request of the account ``busy``."""

    RETRY_AFTER = 3

    def __init__(self):
        super().__init__(("127.0.0.1", 0), ApiHandler)
        self.requests, self.lock = [], threading.Lock()


class ApiHandler(BaseHTTPRequestHandler):
    def do_GET(self):
        _, account, job_id = self.path.split("/")
        with self.server.lock:
            self.server.requests.append((account, job_id))
            count = sum(each[0] == "busy" for each in self.server.requests)
        self.send_response(429 if (account, count) == ("busy", 6) else 200)
        self.send_header("Retry-After", str(Api.RETRY_AFTER))
        self.end_headers()

    def log_message(self, *_): ...


@pytest.fixture
def api():
    with Api() as server:
        threading.Thread(target=server.serve_forever, args=(0.01,)).start()
        yield server
        server.shutdown()


def test_a_429_suspends_one_key_on_all_workers_and_fails_no_job(clock, tasks, make_worker, api):
    workers, url = [make_worker(), make_worker()], f"http://127.0.0.1:{api.server_port}"
    results = [tasks["call_api"].delay(url, account) for account in ["busy"] * 10 + ["calm"] * 15]

    def count_requests_after(seconds):
        clock.advance(seconds)
        for worker in workers:
            worker.drain()
        return Counter(account for account, _ in api.requests)

    # The burst is 10, and a rate may start jobs 0.1 s early.
    assert count_requests_after(0) == {"busy": 6, "calm": 12}
    assert count_requests_after(Api.RETRY_AFTER - 0.01) == {"busy": 6, "calm": 15}
    # No burst has built up meanwhile: the jobs start at the rate of 20/s, the refused one first.
    assert [count_requests_after(step)["busy"] for step in (0.02, *[0.05] * 4)] == [7, 8, 9, 10, 11]
    busy = [job_id for account, job_id in api.requests if account == "busy"]
    assert busy[5] == busy[6]
    # A task returns its number of retries.
    assert {(result.state, result.result) for result in results} == {("SUCCESS", 0)}


def test_endless_backoff_ends_in_a_failure_and_suspends_a_task_without_limits(
    app, clock, tasks, make_worker, log
):
    first, second = tasks["refused"].delay("a"), tasks["refused"].delay("b")
    make_worker().run_for(clock, 3, interval=0.31)
    assert [first.state, second.state] == ["FAILURE"] * 2
    assert "".join(log.read()) == "aaaaabbbbb"  # Four back-offs of 0.3 s exceed max_backoff.
    assert len(Client(app).list_jobs(JobSelector(error="Backoff")).jobs) == 2


@pytest.mark.slow
def test_an_invalid_max_backoff_stops_the_worker(start_worker):
    worker = start_worker(wait=False, task_annotations={"work": {"max_backoff": None}})
    worker.wait_for_line("work: max_backoff = None: must be a number of seconds")
    assert worker.wait() != 0


@pytest.mark.slow
def test_a_backoff_outside_our_worker_is_an_ordinary_failure(app, tasks, start_worker, api):
    api.requests += [("busy", "")] * 5
    start_worker(project=PROJECT, stock=True, pool="solo")
    result = tasks["call_api"].delay(f"http://127.0.0.1:{api.server_port}", "busy")
    assert wait_until_ready(app, result) == ["FAILURE"]


def test_costs_use_up_a_rate_and_a_large_job_keeps_its_turn(clock, tasks, make_worker, log):
    jobs = [("small", 5)] * 6 + [("large", 60), ("medium", 20)] + [("small", 5)] * 6
    for job in jobs:
        tasks["complete"].delay(*job)
    worker, started = make_worker(), []
    for _ in range(12):
        worker.drain()
        started.append(len(log.read()))
        clock.advance(0.101)
    assert log.read() == [f"{name} {tokens}" for name, tokens in jobs]
    # The burst and the tolerance of 0.1 s give 30, and each step adds 10. The job after the large one waits until
    # that one's debt of 50 is paid.
    assert started == [6, 7, 7, 7, 7, 7, 7, 8, 8, 10, 13, 14]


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
