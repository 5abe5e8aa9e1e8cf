"""Operators see the calls that ``strategies_max_backlog`` refuses, except those of an import that retries."""

from __future__ import annotations

import json
from contextlib import suppress

import pytest
from celery import group

from celery_strategies import BacklogFullError, Client, checkpointed
from celery_strategies.admin.diagnosis.doctor import Checker
from celery_strategies.admin.diagnosis.refusals import MAX_REFUSAL_AGE
from celery_strategies.broker.constants import MAX_USAGE_NAMES, REFUSALS_FIELD
from tests.admin.test_exporter import scrape
from tests.publishing.backlog_limit.project import FEEDS


@pytest.fixture
def find(app):
    """Return the findings of ``status`` about refused calls."""

    def find():
        with Client(app) as client:
            found = Checker(app).find_incidents(client.store, client.get_snapshot())
        return [finding for finding in found if finding.check == "backlog limit"]

    return find


def count_refused(app):
    return scrape(app)["refused_calls_total", "rows"]


def test_one_finding_names_the_tenants_and_their_queues(app, clock, fill, find, command):
    assert fill("bolt", queue="jobs") == fill("acme") == 3
    assert fill("acme") == 0
    [finding] = find()
    assert finding.message.startswith(
        "strategies_max_backlog is refusing new jobs of acme in rows, bolt in jobs. "
        "The last refusal was 0.0 s ago"
    )
    assert finding.hint == "celery strategies jobs list --queue rows --tenant acme"
    assert "WARN  backlog limit: " in command("status")


@pytest.mark.parametrize("has_worker", [True, False])
def test_the_finding_lasts_while_calls_are_refused_and_the_counter_only_grows(
    app, clock, fill, find, make_worker, has_worker
):
    worker = make_worker("rows", strategies_lease=3600) if has_worker else None
    fill("acme", most=3, countdown=86_400)
    assert count_refused(app) == 0
    for number in range(
        1, 16
    ):  # Longer than the period of a snapshot, and than a log is left alone.
        fill("acme")
        clock.advance(MAX_REFUSAL_AGE - 1)
        if worker:
            worker.drain()
        assert (len(find()), count_refused(app)) == (1, number)
    clock.advance(2)
    assert (find(), count_refused(app)) == ([], 15)


def test_tenants_counts_the_refusals_after_the_backlog_has_drained(
    app, redis, fill, make_worker, command
):
    worker = make_worker("rows")
    fill("acme")
    with pytest.raises(BacklogFullError):
        group(app.tasks["row"].s("acme") for _ in range(2)).delay()
    worker.drain()
    assert not redis.client.exists("strategies:{rows}:stats")  # An update has taken the count.
    [line] = [line for line in command("tenants").splitlines() if "refused" in line]
    assert line.startswith("acme ")
    assert line.endswith("  2 calls refused")
    assert [row["refused_calls"] for row in json.loads(command("tenants --json"))] == [2]


@pytest.mark.parametrize("has_worker", [True, False])
def test_any_number_of_tenants_are_counted_in_bounded_memory(
    app, redis, clock, fill, find, make_worker, has_worker
):
    count = MAX_USAGE_NAMES + 10
    for number in range(count):
        fill(f"tenant{number}")
    if has_worker:
        make_worker("rows").drain()
    clock.advance(1)
    fill("latest")
    assert len(json.loads(redis.client.hget("strategies:{rows}:stats", REFUSALS_FIELD))) < count
    with Client(app) as client:
        refusals = client.get_snapshot().queues["rows"].usage.refusals
    assert "latest" in refusals
    assert len(refusals) < MAX_USAGE_NAMES
    assert count_refused(app) == count + 1
    assert len(find()) == 1


def test_a_fan_out_is_counted(app, make_worker, log):
    app.tasks["publish"].delay("acme", 200)
    make_worker().drain()
    assert log.read() == ["refused after 100"]
    assert count_refused(app) == 1


@pytest.mark.parametrize(
    ("reaction", "refused"),
    [("retries", 0), ("retries by hand", 0), ("fails", 1), ("gives up", 1), ("skips rows", 7)],
)
def test_a_resumable_job_is_counted_unless_it_retries(
    app, clock, make_worker, find, reaction, refused
):
    options = {"retries": FEEDS, "gives up": {**FEEDS, "max_retries": 2}}

    @app.task(name="feed", bind=True, shared=False, **options.get(reaction, {"resumable": True}))
    def feed(self, account):
        for _ in checkpointed(range(10)):
            try:
                app.tasks["row"].delay(account)
            except BacklogFullError:
                if reaction == "retries by hand":
                    raise self.retry(countdown=1, max_retries=100) from None
                if reaction != "skips rows":
                    raise

    feed.delay("acme")
    make_worker().run_for(clock, 5)
    assert count_refused(app) == refused
    assert len(find()) == min(1, refused)


def test_a_call_is_refused_although_the_count_cannot_be_stored(app, start_redis, fill, caplog):
    server = start_redis()
    app.conf.broker_url = server.url
    server.client.execute_command("ACL", "SETUSER", "default", "-hset")
    assert fill("acme") == 3
    assert "Cannot add a refused call to the statistics of rows" in caplog.text


def test_a_refusal_is_counted_on_a_full_redis(app, start_redis, fill):
    server = start_redis()
    app.conf.broker_url = server.url
    fill("acme", most=3)
    server.client.config_set("maxmemory", 1)
    assert fill("acme") == 0
    server.client.config_set("maxmemory", 0)
    assert count_refused(app) == 1


def test_a_refused_call_costs_one_more_script(app, redis, fill, make_worker):
    make_worker("rows")
    fill("acme")
    redis.client.config_resetstat()
    with suppress(BacklogFullError):
        app.tasks["row"].delay("acme")
    assert redis.client.info("commandstats")["cmdstat_evalsha"]["calls"] == 2
