"""Cancelled and expired jobs are kept like succeeded ones, and jobs are found as people know them."""

from __future__ import annotations

import pytest

from celery_strategies import Client, JobSelector, setup
from celery_strategies.admin import Actor
from tests.support.waiting import wait_until
from tests.system.checker.records import find_inconsistencies

UUID = "abcd{}000-0000-4000-8000-000000000000"


@pytest.fixture
def client(app, redis):
    setup(app)
    app.conf.strategies_history = 5
    yield Client(app, Actor("ann", "dashboard"))
    assert not find_inconsistencies(redis.client)


def list_jobs(client, **conditions):
    return [
        f"{job.id} {job.state.value}" for job in client.list_jobs(JobSelector(**conditions)).jobs
    ]


@pytest.mark.parametrize("has_worker", [False, True])
def test_a_cancelled_job_is_kept_with_its_tenant_and_the_user(
    app, client, send, make_worker, command, has_worker
):
    send("a", "elsewhere", tenant="acme", task_id="a", countdown=600)
    if has_worker:
        make_worker("elsewhere").drain()
        app.conf.strategies_history = 0  # The workers' setting counts.
    client.cancel(JobSelector(tenant="acme"))
    [job] = client.list_jobs(JobSelector(tenant="acme", states=["cancelled"])).jobs
    assert (job.task, job.arguments, job.cancelled_by, job.attempts) == (
        "work",
        "('a',) {}",
        "ann",
        0,
    )
    assert "by ann" in command("jobs list --state cancelled")
    assert "was cancelled by ann" in command("explain a")
    for verb in ("retry", "run-now", "cancel", "move --to other --create"):
        assert command(f"jobs {verb} a -f", 1).startswith("0 jobs")
    assert command("jobs delete --tenant acme -f") == "1 job deleted\n"


@pytest.mark.parametrize("pool", ["prefork", "gevent"])
@pytest.mark.parametrize("user", ["ann", "revoke()"])
def test_a_terminated_job_is_kept_with_its_run(app, client, send, start_worker, log, pool, user):
    start_worker(pool=pool).wait_for_ping()
    send("a", "jobs", "work", 600, task_id="a")
    log.wait(1)
    if user == "ann":
        client.cancel(JobSelector(ids=["a"]), terminate=True)
    else:
        app.control.revoke("a", terminate=True)
    wait_until(lambda: list_jobs(client) == ["a cancelled"])
    job = client.get_job("a")
    assert (job.cancelled_by, [run.outcome for run in job.runs]) == (user, ["cancelled"])


def test_an_expired_job_is_kept(client, send, make_worker, command):
    send("a", tenant="acme", task_id="a", expires=-1)
    make_worker().drain()
    assert list_jobs(client, tenant="acme", task="work") == ["a expired"]
    assert "has expired at 20" in command("explain a")


def test_a_job_that_is_revoked_by_its_stamp_is_kept(app, client, make_worker):
    worker = make_worker()
    worker.control("revoke_by_stamped_headers", headers={"batch": "7"})
    app.tasks["work"].s("a").set(task_id="a").stamp(batch="7").delay()
    worker.drain()
    assert list_jobs(client) == ["a cancelled"]


def test_all_three_share_one_limit(client, send, make_worker):
    worker = make_worker()
    for number in range(3):
        send("a", task_id=f"c{number}")
        client.cancel(JobSelector(ids=[f"c{number}"]))
        send("a", task_id=f"e{number}", expires=-1)
        send("a", task_id=f"s{number}")
        worker.drain()
    assert list_jobs(client) == [
        "s2 succeeded",
        "s1 succeeded",
        "c2 cancelled",
        "e2 expired",
        "e1 expired",
    ]
    counts = client.get_snapshot().queues["jobs"].counts
    assert counts.succeeded == 2
    assert counts.cancelled == 1
    assert counts.expired == 2
    worker.stop()
    assert client.remove_data().history == 5


@pytest.mark.parametrize("state", ["cancelled", "expired"])
def test_nothing_is_kept_by_default_and_the_list_says_so(
    app, redis, send, make_worker, command, state
):
    send("a", task_id="a")
    command("jobs cancel a -f")
    send("b", expires=-1)
    make_worker().drain()
    assert not redis.client.exists("strategies:records")
    assert "strategies_history = 1000" in command(f"jobs list --state {state}")


@pytest.mark.parametrize("has_older_worker", [False, True])
@pytest.mark.parametrize("task", ["work", "unknown"])
def test_private_arguments_are_not_kept_after_a_cancel(
    app, redis, client, make_worker, task, has_older_worker
):
    if has_older_worker:
        make_worker().create_sidecar().run_duties()
    app.tasks["work"].keep_failed = False
    app.send_task(task, ["secret"], task_id="a")
    client.cancel(JobSelector(ids=["a"]))
    assert list_jobs(client) == ["a cancelled"]
    assert "secret" not in str(redis.client.hvals("strategies:messages"))


def test_a_job_is_found_by_the_first_characters_of_its_id(client, send, make_worker, command):
    send("kept", task_id=UUID.format(1))
    send("scheduled", task_id=UUID.format(2), countdown=600)
    make_worker().drain()
    send("unclassified", task_id=UUID.format(3))
    for number, name in enumerate(["kept", "scheduled", "unclassified"], 1):
        assert f"work('{name}')" in command(f"explain abcd{number}")
    assert "several ids begin with abcd: abcd1000-" in command("explain abcd", 1)
    assert command("jobs list --id-prefix abc").count("abcd") == 3
    assert "--id-prefix" in command("jobs list abcd1")


def test_only_an_explicit_prefix_changes_jobs_or_completes_an_id_of_the_app(
    client, send, make_worker, command
):
    for task_id in ("12345", "row[1]*", "row1x", UUID.format(1)):
        send("a", task_id=task_id, countdown=600)
    make_worker().drain()
    assert "not found" in command("explain 1234", 1)
    assert list_jobs(client, id_prefix="row[1]*") == ["row[1]* scheduled"]
    assert command("jobs cancel abcd1 -f", 1).startswith("0 jobs")
    assert command("jobs cancel --id-prefix abcd1 -f") == "1 job cancelled\n"


@pytest.mark.usefixtures("timed_runs")
def test_the_slowest_kept_jobs_are_listed_first(app, client, make_worker, send, clock, command):
    @app.task(name="slow", shared=False)
    def slow(seconds):
        clock.advance(seconds)
        assert seconds != 2

    for seconds in (1, 3, 2):
        slow.apply_async([seconds], task_id=f"took-{seconds}")
    send("never", expires=-1)
    make_worker().drain()
    send("waiting")
    page = client.list_jobs(slowest=True, offset=1, limit=1)
    assert ([job.id for job in page.jobs], page.has_more) == (["took-2"], True)
    rows = command("jobs list --slowest").splitlines()[1:]
    assert [row.partition(" ran ")[2][:5] for row in rows] == ["3.0 s", "2.0 s", "1.0 s"]
    assert "only finished jobs" in command("jobs list --slowest --state waiting", 1)
