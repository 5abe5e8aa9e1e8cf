"""Jobs that call an API with a rate limit back off, and pay by their cost."""

from __future__ import annotations

import threading
from collections import Counter
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import pytest

from celery_strategies.admin import Client, JobSelector
from tests.support.records import get_records
from tests.support.waiting import wait_until
from tests.worker.execution.limits.project import register_tasks

PROJECT = "tests.worker.execution.limits.project"


@pytest.fixture
def tasks(app, redis):
    register_tasks(app, redis.url)
    return app.tasks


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
def test_a_backoff_outside_our_worker_is_an_ordinary_failure(tasks, start_worker, api):
    api.requests += [("busy", "")] * 5
    start_worker(project=PROJECT, stock=True, pool="solo")
    result = tasks["call_api"].delay(f"http://127.0.0.1:{api.server_port}", "busy")
    wait_until(result.ready, "the job has ended", 60)
    assert result.state == "FAILURE"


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
