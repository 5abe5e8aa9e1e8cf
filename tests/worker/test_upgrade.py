"""The data layout has a version, and a fleet can be upgraded from the previous one while it runs."""

from __future__ import annotations

import itertools
import os
import subprocess

import pytest
from kombu import Connection, Queue
from kombu.exceptions import OperationalError

from celery_strategies import ImproperlyConfigured, StrategyConsumerMixin, unique
from celery_strategies.broker.connection import ResponseError
from celery_strategies.broker.constants import LAYOUT_VERSION
from tests.broker import conftest as broker_fixtures
from tests.broker.fleet import KEYS
from tests.support.waiting import wait_until
from tests.support.worker import PYTHONPATH, ROOT

fleet = broker_fixtures.fleet

#: The last commit with the previous version of the layout.
PREVIOUS_RELEASE = "29bed99"
REFUSAL = f"Redis has version {LAYOUT_VERSION + 1} of the data layout"


@pytest.fixture
def newer_layout(redis, fleet):
    fleet.heartbeat("worker", slots=1)
    assert redis.client.incr(KEYS.layout) == LAYOUT_VERSION + 1


def test_a_running_worker_stops_fetching_from_a_newer_layout(fleet, newer_layout):
    fleet.publish("a*1")
    with pytest.raises(ResponseError, match=REFUSAL):
        fleet.heartbeat("worker")
    with pytest.raises(ResponseError, match="UNKNOWN worker"):
        fleet.fetch()


def test_a_command_refuses_a_newer_layout(command, newer_layout):
    assert REFUSAL in command("status", exit_code=1)


def test_a_producer_refuses_a_newer_layout_only_where_it_depends_on_it(app, redis, newer_layout):
    @app.task(shared=False)
    @unique()
    def rebuild(): ...

    with pytest.raises(OperationalError, match=REFUSAL):
        rebuild.apply_async(retry=False)
    app.send_task("work")
    assert redis.client.llen("jobs") == 1


def test_a_kombu_program_refuses_a_newer_layout(redis, newer_layout):
    class Program(StrategyConsumerMixin):
        connection = Connection(redis.url)

        def get_consumers(self, consumer_class, channel):
            return [consumer_class([Queue("jobs")])]

    with pytest.raises(ImproperlyConfigured, match=REFUSAL):
        Program().run()


@pytest.mark.slow
def test_a_worker_does_not_start_on_a_newer_layout(start_worker, newer_layout):
    worker = start_worker(wait=False)
    assert wait_until(worker.process.poll, "the worker has failed", 90) == 1
    assert REFUSAL in worker.log()


@pytest.fixture
def previous_release(tmp_path):
    """The environment in which a worker runs the previous release."""
    command = ["git", "-C", ROOT, "archive", PREVIOUS_RELEASE, "celery_strategies"]
    archive = subprocess.run(command, capture_output=True, check=False)
    if archive.returncode:
        pytest.skip(f"needs the history of the repository: {archive.stderr.decode()}")
    (folder := tmp_path / "previous").mkdir()
    subprocess.run(["tar", "-x", "-C", folder], input=archive.stdout, check=True)
    return {"PYTHONPATH": os.pathsep.join([str(folder), PYTHONPATH])}


@pytest.mark.slow
@pytest.mark.parametrize(
    "settings",
    [
        {"strategies_group_mode": "fifo"},
        {"strategies_fair_share": True, "strategies_limits": {"tenants": {"*": {"to": 1}}}},
    ],
    ids=["groups", "tenant limits"],
)
def test_a_rolling_upgrade_keeps_the_jobs_their_order_and_their_limits(
    app, redis, start_worker, previous_release, command, log, settings
):
    app.conf.update(settings, strategies_stale_after=3600)
    numbers, sent = itertools.count(), []

    def send(tenants, **options):
        for tenant in tenants:
            sent.append(name := f"{tenant}{next(numbers)}")
            headers = {"fair_key": tenant, "group_key": tenant}
            app.send_task("late", [name, 0.02], headers=headers, **options)

    def run_more_jobs():
        send("abcd" * 3)
        log.wait(2 * (len(sent) - 3))  # Three jobs are scheduled or paused.
        return True

    old = start_worker(pool="threads", slots=2, env=previous_release)
    command("pause jobs p")
    send("pp")
    send("s", countdown=3600)
    app.send_task("work", ["failed", "not a number"])
    assert log.wait(1) == ["failed"]
    redis.client.delete("log")
    run_more_jobs()
    assert not redis.client.exists(KEYS.layout)

    new = start_worker(pool="threads", slots=2)
    assert redis.client.ttl("strategies:pruned") > 86_400, "old workers would empty the limits"
    before = old.log().count("succeeded")
    wait_until(
        lambda: (
            run_more_jobs() and "succeeded" in new.log() and old.log().count("succeeded") > before
        ),
        "both releases have run jobs",
    )
    send("abcd" * 3)
    assert old.end() == 0
    command("resume jobs p")
    command("jobs run-now --force")

    entries = log.wait(2 * len(sent))
    for tenant in "abcdps":
        expected = [each for name in sent if name[0] == tenant for each in (name, f"{name} done")]
        assert [entry for entry in entries if entry[0] == tenant] == expected
    assert command("jobs retry --force") == "1 job retried\n"
    assert log.wait(len(entries) + 1)[-1] == "failed"
