"""Flower, through its HTTP API."""

from __future__ import annotations

import httpx
import pytest

from tests.support.redis_server import free_port
from tests.support.waiting import wait_until
from tests.support.worker import STARTUP_TIMEOUT, project_environment


class Flower:
    """A client of the API."""

    def __init__(self, port):
        self.url = f"http://127.0.0.1:{port}/api/"

    def call(self, method, path):
        return httpx.request(method, self.url + path, timeout=20, trust_env=False)

    def get(self, path):
        """Return the reply, or an empty one while Flower is starting or does not know the object."""
        try:
            response = self.call("GET", path)
        except httpx.ConnectError:
            return {}
        return response.json() if response.is_success else {}

    def wait_for_state(self, job, state):
        wait_until(lambda: self.get(f"task/info/{job.id}").get("state") == state, state)
        return self.get(f"task/info/{job.id}")


@pytest.mark.parametrize(
    ("stock", "prefix"),
    [(True, ""), (False, ""), (False, "shop:")],
    ids=["stock", "strategies", "strategies with global_keyprefix"],
)
def test_flower_shows_the_worker_and_its_jobs_and_revokes_them(
    app, redis, log, start_worker, start_program, stock, prefix
):
    app.conf.broker_transport_options = {"global_keyprefix": prefix}
    port = free_port()
    start_program(
        *("celery", "-A", "tests.support.project", "flower"),
        *("--address=127.0.0.1", f"--port={port}"),
        env={
            **project_environment(redis.url, app.conf.changes, stock=True),
            "FLOWER_UNAUTHENTICATED_API": "true",
        },
    )
    # Without -E: Flower turns task events on by itself.
    worker, flower = start_worker(stock=stock), Flower(port)

    def get_worker():
        info = flower.get("workers?refresh=1").get(worker.name, {})
        return info if {"active_queues", "registered", "stats"} <= info.keys() else None

    info = wait_until(get_worker, "Flower has inspected the worker", STARTUP_TIMEOUT)
    assert [queue["name"] for queue in info["active_queues"]] == ["jobs"]
    assert "add" in info["registered"]
    assert info["stats"]["pool"]["max-concurrency"] == 1
    wait_until(lambda: flower.get("workers?status=1").get(worker.name), "the worker is online")
    wait_until(lambda: "Events of group {task} enabled" in worker.log(), "task events are on")

    added = flower.wait_for_state(app.tasks["add"].delay(2, 3), "SUCCESS")
    assert (added["name"], added["result"], added["worker"]) == ("add", "5", worker.name)

    running = app.tasks["work"].delay("running", 600)
    flower.wait_for_state(running, "STARTED")
    log.wait(1)
    waiting = app.tasks["work"].delay("waiting")
    flower.call("POST", f"task/revoke/{waiting.id}").raise_for_status()
    flower.call("POST", f"task/revoke/{running.id}?terminate=true").raise_for_status()
    flower.wait_for_state(running, "REVOKED")
    flower.wait_for_state(waiting, "REVOKED")
    flower.wait_for_state(app.tasks["work"].delay("next"), "SUCCESS")
    assert log.read() == ["running", "next"]


def test_flower_counts_only_the_jobs_in_kombus_lists(
    app, redis, send, log, start_worker, start_program
):
    port = free_port()
    start_program(
        *("celery", "-A", "tests.support.project", "flower"),
        *("--address=127.0.0.1", f"--port={port}"),
        env={**project_environment(redis.url, app.conf.changes), "FLOWER_UNAUTHENTICATED_API": "1"},
    )
    start_worker(strategies_fair_share=True)
    send("running waiting", "jobs", "work", 600, tenant="acme")
    log.wait(1)
    wait_until(lambda: not redis.client.llen("jobs"), "the backlog is classified by tenant")
    flower = Flower(port)
    queues = wait_until(
        lambda: flower.get("workers?refresh=1") and flower.get("queues/length")["active_queues"]
    )
    assert queues == [{"name": "jobs", "messages": 0}]
