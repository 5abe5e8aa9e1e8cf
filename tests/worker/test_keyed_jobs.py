"""Unique jobs, debounce, back-offs and costs on real workers."""

from __future__ import annotations

import json
import threading
import time
from collections import Counter
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import pytest
from celery import chord

from celery_strategies.admin import Jobs, JobSelector, connect
from tests.support.waiting import wait_until
from tests.support.worker import STARTUP_TIMEOUT, wait_for_remote_control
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


@pytest.mark.parametrize("pool", ["prefork", "gevent"])
def test_a_key_is_held_until_the_start(app, redis, tasks, start_worker, log, open_gate, pool):
    first = tasks["until_start"].delay("a")
    start_worker(project=PROJECT, pool=pool)
    log.wait(1)
    second, third = tasks["until_start"].delay("a"), tasks["until_start"].delay("a")
    assert first.id != second.id == third.id
    open_gate()
    assert third.get(timeout=20) is None
    assert (log.read(), redis.client.keys("*:unique*")) == (["a", "a"], [])


def test_a_key_is_held_until_any_end_including_retries(
    app, redis, tasks, start_worker, log, open_gate
):
    endings = ["succeed", "fail", "retry", "kill", "time limit", "terminate"]
    wait_for_remote_control(app, start_worker(project=PROJECT, slots=len(endings)))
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


def test_a_chain_and_a_chord_of_equal_steps_complete(app, tasks, start_worker, log):
    step = tasks["step"].si
    results = [step().delay(), (step() | step()).delay(), chord([step(), step()], step()).delay()]
    start_worker(project=PROJECT, pool="asyncio")
    assert wait_until_ready(app, *results) == ["SUCCESS"] * 3
    assert len(log.read()) == 6


def test_a_stock_worker_frees_a_key_when_it_receives_the_job(redis, tasks, send, start_worker, log):
    first = tasks["until_end"].delay("succeed")
    send("a b c d e f g h")
    start_worker(project=PROJECT, stock=True, pool="solo", worker_prefetch_multiplier=1)
    log.wait(1)
    assert redis.client.llen("jobs")
    assert tasks["until_end"].delay("succeed").id != first.id


@pytest.mark.parametrize("pool", ["prefork", "asyncio"])
def test_debounced_calls_run_once_and_a_call_during_the_run_afterwards(
    tasks, start_worker, log, open_gate, command, pool
):
    start_worker(project=PROJECT, pool=pool, slots=2)
    command("pause jobs")  # On a busy machine, two calls may be further apart than the wait.
    first = tasks["draft"].delay("a")
    wait_until(lambda: "paused" in command("jobs list"), "the first wait is over")
    called_at, second = time.time(), tasks["draft"].delay("b")
    command("resume jobs")
    text, started_at = log.wait(1)[0].split()
    assert (text, second.id) == ("b", first.id)
    assert float(started_at) >= called_at + 2 - 0.01
    third = tasks["draft"].delay("c")
    wait_until(
        lambda: "debounce of draft" in command(f"explain {third.id}"), "the next job is held back"
    )
    assert tasks["draft"].delay("d").id == third.id != first.id
    open_gate()
    assert [first.get(timeout=20), third.get(timeout=20)] == ["b", "d"]
    assert [entry[0] for entry in log.read()] == ["b", "b", "d", "d"]


def test_the_maximum_wait_forces_a_run_while_calls_continue(app, tasks, start_worker, log):
    start_worker(project=PROJECT, pool="threads")
    results, deadline = {}, time.monotonic() + 60
    while len(log.read()) < 2 and time.monotonic() < deadline:
        result = tasks["bounded"].delay("a")
        results[result.id] = result
    assert len(log.read()) >= 2
    assert set(wait_until_ready(app, *results.values())) == {"SUCCESS"}
    assert len(log.read()) == len(results)


def test_the_retry_of_a_debounced_job_does_not_follow_a_later_call(
    app, tasks, start_worker, log, command
):
    worker = start_worker(project=PROJECT, slots=1)

    def run_retry():
        wait_until(lambda: "scheduled" in command("jobs list"), "the retry is scheduled")
        command("jobs run-now --state scheduled --force")

    alone = tasks["save"].delay("old")
    log.wait(1)
    run_retry()
    assert wait_until_ready(app, alone) == ["SUCCESS"]
    old = tasks["save"].delay("old")
    log.wait(3)
    assert wait_until_ready(app, tasks["save"].delay("new")) == ["SUCCESS"]
    run_retry()
    assert wait_until_ready(app, old) == ["REVOKED"]
    assert log.read() == ["old 0", "old 1", "old 0", "new 0"]
    worker.wait_for_line(f"Task save[{old.id}] is discarded, because a later call has started")
    tasks["save"].apply_async(["same id"], task_id=old.id)
    assert log.wait(5)[-1] == "same id 0"


def test_a_superseded_job_leaves_the_result_of_a_later_job_with_its_id(
    app, redis, tasks, start_worker, log, command
):
    start_worker(project=PROJECT, slots=1)
    tasks["save"].apply_async(["old"], task_id="same")
    log.wait(1)
    wait_until(lambda: not redis.client.exists("unacked"), "the first attempt has ended")
    assert wait_until_ready(app, tasks["save"].apply_async(["invalid"], task_id="same")) == [
        "FAILURE"
    ]
    wait_until(lambda: "scheduled" in command("jobs list"), "the retry is scheduled")
    command("jobs run-now --state scheduled --force")
    assert wait_until_ready(app, tasks["step"].delay()) == ["SUCCESS"]
    wait_until(lambda: not redis.client.exists("unacked"), "all jobs have ended")
    assert json.loads(redis.client.get("celery-task-meta-same"))["status"] == "FAILURE"
    assert log.read() == ["old 0", "invalid 0", "step"]


def test_the_retry_of_a_moved_debounced_job_follows_it(tasks, start_worker, log, command):
    for text in ("first", "old"):
        tasks["save"].delay(text)
    command("jobs move --to other --create --force")
    start_worker("other", project=PROJECT)
    log.wait(1)
    wait_until(lambda: "scheduled" in command("jobs list --queue other"), "the retry is scheduled")


def test_a_backoff_belongs_to_the_attempt_that_raises_it(
    app, redis, tasks, start_worker, log, open_gate
):
    start_worker(project=PROJECT, pool="threads", slots=2)
    assert tasks["outer"].delay().get(timeout=20) == "FAILURE"
    result = tasks["overlap"].delay()
    log.wait(2)
    wait_until(lambda: redis.client.hlen("unacked") == 1, "the first attempt has ended")
    open_gate()
    log.wait(3)
    wait_until(lambda: app.backend.get_state(result.id) == "SUCCESS", "the third attempt has ended")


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
            self.server.requests.append((time.time(), account, job_id))
            count = sum(each[1] == "busy" for each in self.server.requests)
        self.send_response(429 if (account, count) == ("busy", 6) else 200)
        self.send_header("Retry-After", str(Api.RETRY_AFTER))
        self.end_headers()

    def log_message(self, *_): ...


@pytest.fixture
def api():
    with Api() as server:
        threading.Thread(target=server.serve_forever).start()
        yield server
        server.shutdown()


@pytest.mark.slow
def test_a_429_suspends_one_key_on_all_workers_and_fails_no_job(
    app, redis, tasks, start_worker, api, command
):
    workers = [
        start_worker(project=PROJECT, pool=pool, wait=False)
        for pool in ("prefork", "threads", "gevent", "solo")
    ]
    wait_until(lambda: all(worker.is_ready() for worker in workers), timeout=STARTUP_TIMEOUT)
    url = f"http://127.0.0.1:{api.server_port}"
    command("pause jobs")
    results = [tasks["call_api"].delay(url, account) for account in ["busy"] * 30 + ["calm"] * 80]
    command("resume jobs")
    key = "strategies:limit:task:call_api[busy]"
    opens_at = (
        int(wait_until(lambda: redis.client.hget(key, "backoff_until"), "the limit is suspended"))
        / 1000
    )
    assert set(wait_until_ready(app, *results)) == {"SUCCESS"}
    assert {result.result for result in results} == {0}, "a retry was spent"
    during = [each for each in api.requests if opens_at - Api.RETRY_AFTER < each[0] < opens_at]
    counts = Counter(account for _, account, _ in during)
    # The other three slots may have started their jobs just before the limit was suspended.
    assert counts["busy"] <= 3 < counts["calm"]
    busy = [(at, job_id) for at, account, job_id in api.requests if account == "busy"]
    after = [each for each in busy if each[0] >= opens_at]
    assert busy[5][1] in [job_id for _, job_id in after[:4]]
    assert all(at >= opens_at + number / 20 - 0.001 for number, (at, _) in enumerate(after))


def test_endless_backoff_ends_in_a_failure_and_suspends_a_task_without_limits(
    app, tasks, start_worker, log
):
    first, second = tasks["refused"].delay("a"), tasks["refused"].delay("b")
    start_worker(project=PROJECT, pool="asyncio")
    assert wait_until_ready(app, first, second) == ["FAILURE"] * 2
    runs = "".join(log.read())
    assert runs == "a" * runs.count("a") + "b" * runs.count("b")
    assert 2 <= runs.count("a") <= 5
    with connect(app) as store:
        selector = JobSelector(error="Backoff")
        wait_until(lambda: len(Jobs(app, store).list(selector).jobs) == 2, "both jobs are kept")


def test_an_invalid_max_backoff_stops_the_worker(start_worker):
    worker = start_worker(wait=False, task_annotations={"work": {"max_backoff": None}})
    worker.wait_for_line("work: max_backoff = None: must be a number of seconds")
    assert worker.wait() != 0


def test_a_backoff_outside_our_worker_is_an_ordinary_failure(app, tasks, start_worker, api):
    api.requests += [(0, "busy", "")] * 5
    start_worker(project=PROJECT, stock=True, pool="solo")
    result = tasks["call_api"].delay(f"http://127.0.0.1:{api.server_port}", "busy")
    assert wait_until_ready(app, result) == ["FAILURE"]


def test_costs_use_up_a_rate_and_a_large_job_keeps_its_turn(tasks, start_worker, log, command):
    jobs = [("small", 5)] * 6 + [("large", 60), ("medium", 20)] + [("small", 5)] * 6
    for job in jobs:
        tasks["complete"].delay(*job)
    began_at = time.time()
    start_worker(project=PROJECT, pool="threads")
    starts = [entry.split() for entry in log.wait(len(jobs))]
    assert [(name, int(tokens)) for name, tokens, _ in starts] == jobs
    assert float(starts[-1][2]) >= began_at + (sum(tokens for _, tokens in jobs) - 20) / 100
    # The job after the large one waits until its excess, and its own cost, have accrued.
    assert float(starts[7][2]) - float(starts[0][2]) >= 0.5
