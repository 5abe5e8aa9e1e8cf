"""Succeeded jobs that are kept, and finding any job by its arguments."""

from __future__ import annotations

import json

import pytest

from celery_strategies import Client, JobSelector
from celery_strategies.admin.exporter import MetricsCollector
from celery_strategies.broker.constants import FAILED_SHARE
from tests.support.waiting import wait_until

SUCCEEDED = JobSelector(states=["succeeded"])


def list_ids(app, selector=SUCCEEDED):
    return [job.id for job in Client(app).list_jobs(selector, limit=None).jobs]


def test_a_succeeded_job_is_listed_and_explained(send, make_worker, command):
    worker = make_worker(strategies_history=10)
    send("548", task_id="a")
    worker.drain()
    assert " succeeded " in command("jobs list --state succeeded")
    assert "work('548'); ran " in command("jobs list --arguments 548")
    [job] = json.loads(command("jobs list --state succeeded --json"))["jobs"]
    assert (job["id"], job["state"], job["attempts"]) == ("a", "succeeded", 1)
    assert job["finished_at"] >= job["sent_at"] - 1
    explanation = command("explain a")
    assert explanation.startswith(f"work in jobs has succeeded on {job['worker']} at ")
    assert "\nsucceeded  20" in explanation


def test_a_succeeded_job_can_only_be_deleted(app, send, make_worker, command):
    worker = make_worker(strategies_history=10)
    send("a", task_id="a")
    worker.drain()
    for verb in ("retry", "run-now", "cancel", "move --to other --create"):
        assert command(f"jobs {verb} a -f", 1).startswith("0 jobs")
    assert command("jobs delete -f") == "1 job deleted\n"
    assert list_ids(app) == []


def test_no_table_and_no_metric_counts_the_kept_jobs(app, send, make_worker, command):
    worker = make_worker(strategies_history=1)
    send("a b")
    worker.drain()
    assert "succeeded" not in command("status").splitlines()[0]
    assert "succeeded" not in json.loads(command("status --json"))["queues"]["jobs"]
    samples = [each for family in MetricsCollector(app, 10).collect() for each in family.samples]
    states = {each.labels.get("state") for each in samples}
    assert ("failed" in states, "succeeded" in states) == (True, False)


@pytest.mark.parametrize("option", ["--state succeeded", "--arguments a"])
def test_a_vain_search_for_succeeded_jobs_names_the_setting(
    app, redis, send, make_worker, command, option
):
    send("a")
    make_worker().drain()
    assert "strategies_history" in command(f"jobs list {option}")
    assert not redis.client.exists("strategies:records", "strategies:messages")
    assert command("jobs list") == "No job matches.\n"
    app.conf.strategies_history = 1
    assert command(f"jobs list {option}") == "No job matches.\n"


@pytest.mark.parametrize(
    ("words", "expected"),
    [
        ("query 548", "keyword positional"),
        ("548 QUERY", "keyword positional"),
        ("query_id=548", "keyword"),
        ("run_query(548)", "positional"),
        ("548", "keyword other positional"),
        ("15480", "longer"),
        ("54", ""),
        ("@example.com", "other"),
        ("ann@example.org", ""),
    ],
)
def test_whole_words_are_found_in_the_arguments_and_the_name_of_the_task(app, words, expected):
    app.send_task("proj.run_query", [548], task_id="positional")
    app.send_task("proj.run", kwargs={"query_id": 548}, task_id="keyword")
    app.send_task("proj.run_query", [15480, "f548e"], task_id="longer")
    app.send_task("proj.mail", [548, "Ann@example.com"], task_id="other")
    assert sorted(list_ids(app, JobSelector(arguments=words))) == expected.split()


@pytest.mark.parametrize("words", ["", " ", "()"])
def test_a_search_without_a_word_does_not_select_all_jobs(words):
    with pytest.raises(ValueError, match="arguments must not be empty"):
        JobSelector(arguments=words)


def test_a_job_is_found_by_its_arguments_in_every_state(app, send, make_worker):
    worker = make_worker(strategies_history=10)
    send("548 549")
    send("548 549", task="fail")
    send("548 549", countdown=600)
    send("548", "jobs", "work", 600)
    worker.drain()
    send("548 549")
    jobs = Client(app).list_jobs(JobSelector(arguments="548")).jobs
    assert " ".join(job.state.value for job in jobs) == "running waiting scheduled failed succeeded"


def test_the_arguments_of_a_private_task_are_not_kept(app, redis, make_worker):
    @app.task(name="login", shared=False, keep_failed=False)
    def login(password): ...

    worker = make_worker(strategies_history=10)
    login.delay("secret")
    login.delay(password="secret")
    login.starmap([["secret"]]).delay()
    worker.drain()
    jobs = Client(app).list_jobs(SUCCEEDED).jobs
    assert [(job.task, job.arguments) for job in jobs] == [
        ("celery.starmap", None),
        *[("login", None)] * 2,
    ]
    kept = redis.client.hvals("strategies:messages") + redis.client.hvals("strategies:records")
    assert "secret" not in str(kept)


@pytest.mark.parametrize("pool", ["prefork", "threads"])
def test_a_real_worker_keeps_the_newest_jobs_of_each_queue_without_their_bodies(
    app, redis, send, start_worker, pool
):
    start_worker("jobs,mail", pool=pool, strategies_history=3)
    send("m", "mail", task_id="m")
    wait_until(lambda: list_ids(app) == ["m"], "the first job is kept")
    for number in range(8):
        send("a", "jobs", "late" if number % 2 else "work", task_id=str(number))
    wait_until(lambda: "7" in list_ids(app), "the last job is kept")
    assert list_ids(app) == ["7", "6", "5", "m"]
    bodies = [json.loads(each)["body"] for each in redis.client.hvals("strategies:messages")]
    assert bodies == [""] * 4


class TestMemoryBudget:
    MAXMEMORY = 20_000_000

    @pytest.fixture
    def redis(self, start_redis):
        return start_redis("--maxmemory", str(self.MAXMEMORY), keep=False)

    def test_a_real_worker_keeps_no_more_than_fits(self, app, redis, send, start_worker):
        count = 1500
        start_worker(pool="threads", strategies_history=10**6)
        for number in range(count):
            send("x" * 900, task_id=str(number))
        wait_until(lambda: Client(app).get_job(str(count - 1)).finished_at, "all have run", 120)
        kept = list_ids(app)
        assert 100 < len(kept) < count
        assert kept == [str(count - 1 - each) for each in range(len(kept))]
        keys = redis.client.keys("strategies:*")
        used = sum(redis.client.memory_usage(key, samples=0) or 0 for key in keys)
        assert used <= FAILED_SHARE * self.MAXMEMORY
