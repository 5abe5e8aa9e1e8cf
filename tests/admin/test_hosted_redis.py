"""A hosted Redis refuses administrative commands, evicts keys, and is sometimes emptied."""

from __future__ import annotations

import json

import pytest

from celery_strategies.admin.cli import COMMANDS
from celery_strategies.broker.connection import RedisConnection
from celery_strategies.worker import checks
from tests.admin.test_exporter import scrape
from tests.admin.web import conftest as web_fixtures
from tests.support.waiting import wait_until

build_client = web_fixtures.build_client

RESTRICTIONS = {
    "acl": ("-@dangerous",),
    "renamed": ("--rename-command", "INFO", "", "--rename-command", "CONFIG", ""),
}
USER = "--user shop on >secret ~* &* +@all"


@pytest.fixture(params=RESTRICTIONS)
def restricted_worker(request, app, start_redis, make_worker, send):
    """A worker on a server without INFO and CONFIG, with a finished, a failed, a scheduled and a waiting job."""
    server = start_redis(*USER.split(), *RESTRICTIONS[request.param], keep=False)
    app.conf.broker_url = server.url.replace("//", "//shop:secret@")
    worker = make_worker(strategies_fair_share=True)
    send("done", tenant="acme")
    send("later", tenant="acme", countdown=3600)
    app.send_task("add", [1, "not a number"])
    worker.drain()
    send("waiting", tenant="acme", task_id="waiting")
    return worker


def test_doctor_and_the_worker_say_what_they_cannot_check(restricted_worker, command):
    found = {each["check"]: each["message"] for each in json.loads(command("doctor --json"))}
    assert found.keys() == {"server"}
    assert found["server"].startswith("cannot check the role, eviction policy")
    [finding] = checks.run("server", restricted_worker.context.store)
    assert finding.message == found["server"]


def test_a_server_that_refuses_info_only_in_scripts_gets_the_true_budget_and_a_hint(
    app, start_redis, command, monkeypatch
):
    def rename_info(connection, *commands):
        """Let only clients know the command's new name, as the proxy of a hosted service would."""
        renamed = [("STATE" if name == "INFO" else name, *rest) for name, *rest in commands]
        return pipeline(connection, *renamed)

    pipeline = RedisConnection.pipeline
    monkeypatch.setattr(RedisConnection, "pipeline", rename_info)
    options = "--maxmemory", "100mb", "--rename-command", "INFO", "STATE"
    app.conf.broker_url = start_redis(*options, keep=False).url
    [finding] = json.loads(command("doctor --json"))
    assert "refuses INFO in scripts, so failed jobs get 2.5 MB" in finding["message"]
    assert "retention --megabytes" in finding["hint"]
    assert json.loads(command("retention --json"))["budget"] == 2_500_000
    command("retention --megabytes 10")
    assert json.loads(command("doctor --json")) == []


def test_every_command_works_without_administrative_commands(restricted_worker, command):
    lines = [
        *("status", "tasks", "tenants", "limits", "explain waiting", "doctor", "repair"),
        *(
            "pause --queue jobs",
            "resume --queue jobs",
            "set-weight --queue jobs --tenant acme --to 2",
            "set-limit --queue jobs --to 1",
            "retention",
        ),
        *("jobs list", "explain waiting", "jobs failures", "jobs retry --force"),
        *(
            "jobs run-now --force",
            "jobs cancel waiting --force",
            "jobs delete --queue jobs --force",
        ),
        "audit-log",
    ]
    for line in lines:
        command(line)
    restricted_worker.stop()
    command("rollback --queue jobs")
    assert "No job was recorded" in command("record - --for 0.01s", exit_code=1)
    command("remove-data --force")
    others = {"record", "remove-data", "rollback", "simulate", "exporter", "web"}
    assert {line.split()[0] for line in lines} | others == set(COMMANDS)


def test_the_dashboard_and_the_exporter_work_without_administrative_commands(
    restricted_worker, app, build_client
):
    assert scrape(app)["jobs", "jobs", "failed"] == 1
    client = build_client()
    for page in ("", "queues", "tenants", "tasks", "workers", "limits", "jobs", "failures"):
        assert "refused" not in client.read(page)
    assert "acme" in client.read("queue?name=jobs")


@pytest.mark.parametrize(
    ("policy", "loss", "exit_code"),
    [("allkeys-lfu", "evicts jobs", 1), ("volatile-lru", "keeps its jobs, but", 0)],
)
def test_doctor_and_the_worker_say_what_a_policy_evicts(
    app, start_redis, make_worker, command, policy, loss, exit_code
):
    app.conf.broker_url = start_redis("--maxmemory", "1gb", "--maxmemory-policy", policy).url
    assert loss in command("doctor", exit_code)
    assert loss in checks.run("server", make_worker().context.store)[0].message


@pytest.mark.parametrize("fault", ["flush", "restart", "eviction", "lease"])
def test_every_worker_tells_lost_data_from_a_lost_lease(
    app, start_redis, make_worker, caplog, fault
):
    server = start_redis("--maxmemory-policy", "allkeys-lru", keep=False)
    app.conf.broker_url = server.url
    contexts = [make_worker().context for _ in range(2)]
    if fault == "flush":
        server.client.flushdb()
    elif fault == "restart":
        server.restart()
    elif fault == "eviction":
        server.client.config_set("maxmemory", 1)
        wait_until(lambda: not server.client.dbsize(), "all keys are evicted")
        server.client.config_set("maxmemory", 0)
    else:
        for context in contexts:
            context.store.unregister(context.worker_id)
    make_worker()  # Redis is no longer empty when the others return.
    for context in contexts * 2:
        context._send_heartbeat(context.queues)
    counts = [caplog.text.count(text) for text in ("has lost its data", "lost its lease")]
    assert counts == ([0, 2] if fault == "lease" else [2, 0])
