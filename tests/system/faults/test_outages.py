"""A worker that is cut off from Redis keeps its job. If its sockets close, it loses only its permit with its lease."""

from __future__ import annotations

import signal
from contextlib import ExitStack, closing
from functools import partial

import pytest

from tests.support.proxy import Proxy
from tests.support.redis_cluster import RedisCluster
from tests.support.waiting import wait_until

PROJECT = "tests.system.faults.outage_project"
POOLS = ("prefork", "threads", "solo", "asyncio", "gevent", "eventlet")
SCENES = [*((pool, "single") for pool in POOLS), ("prefork", "sentinel"), ("prefork", "cluster")]


@pytest.fixture
def route(request, app, start_redis, tmp_path):
    """Give the app a broker. Yield a proxy to it, the settings that use the proxy, and the server with the jobs."""
    with ExitStack() as stack:

        def listen(*ports: int) -> Proxy:
            return stack.enter_context(closing(Proxy(*(partial(int, port) for port in ports))))

        if request.param == "cluster":
            cluster = stack.enter_context(closing(RedisCluster(tmp_path, node_timeout=60)))
            proxy, server = listen(*cluster.ports), cluster.get_primary("default")
            nodes = (f"127.0.0.1:{port}" for port in cluster.ports)
            app.conf.broker_url, url = cluster.url, f"redis-cluster://{proxy.addresses[0]}"
            options = {"address_map": dict(zip(nodes, proxy.addresses, strict=True))}
        elif request.param == "sentinel":
            server, config = start_redis(), tmp_path / "sentinel.conf"
            config.write_text(f"sentinel monitor jobs 127.0.0.1 {server.port} 1\n")
            sentinel = start_redis(str(config), "--sentinel", keep=False)
            proxy = listen(sentinel.port, server.port)
            proxy.sentinel_port = sentinel.port
            app.conf.broker_url, url = server.url, f"sentinel://{proxy.addresses[0]}"
            options = {"master_name": "jobs"}
        else:
            server = start_redis()
            proxy = listen(server.port)
            app.conf.broker_url, url, options = server.url, proxy.url, {}
        yield proxy, {"broker_url": url, "broker_transport_options": options}, server


@pytest.fixture
def start_pair(app, route, start_worker, log):
    """Let a worker behind the proxy run the first step of a chain. Return it, and another worker."""

    def start(pool: str = "prefork", **options):
        _, settings, server = route
        start_one = partial(start_worker, project=PROJECT, strategies_lease=None, **options)
        first = start_one(pool=pool, **settings)
        (app.signature("hold", ["a"]) | app.tasks["work"].si("next")).delay()
        log.wait(1)
        wait_until(lambda: server.client.pubsub_channels("*worker*"), "the worker has subscribed")
        return first, start_one(pool="threads")

    return start


@pytest.mark.parametrize(("pool", "route"), SCENES, indirect=["route"])
def test_a_worker_that_is_cut_off_keeps_its_job_and_its_permit(
    app, route, start_pair, log, command, tmp_path, pool
):
    proxy, _, _ = route
    first, second = start_pair(pool)
    app.signature("hold", ["b"]).delay()
    wait_until(lambda: "throttled" in command("jobs list"), "the second job waits for the limit")
    proxy.set_mode("silent")
    second.wait_for_line(f"Worker {first.name} is silent")
    assert "silent worker" in command("status")
    proxy.set_mode("healthy")
    wait_until(lambda: "silent" not in command("status"), "the worker is back")
    assert log.read() == ["a"]
    (tmp_path / "go").touch()
    assert sorted(log.wait(5)) == ["a", "a done", "b", "b done", "next"]
    assert "lost its lease" not in first.log() + second.log()


@pytest.mark.parametrize(("pool", "route"), SCENES, indirect=["route"])
def test_a_worker_whose_sockets_close_keeps_its_job_but_not_its_permit(
    app, route, start_pair, log, command, tmp_path, pool
):
    proxy, _, _ = route
    first, second = start_pair(pool)
    app.signature("hold", ["b"]).delay()
    proxy.set_mode("cut")
    assert log.wait(2) == ["a", "b"]
    second.wait_for_line("jobs that may still be running: 1. Unless it returns within")
    assert "1 will be requeued within about 5 min" in " ".join(command("status").split())
    proxy.set_mode("healthy")
    first.wait_for_line("Jobs that go on, although limits no longer count them: hold[")
    (tmp_path / "go").touch()
    assert sorted(log.wait(5)) == ["a", "a done", "b", "b done", "next"]
    wait_until(lambda: "No job matches" in command("jobs list"), "all jobs are acked")
    assert len(log.read()) == 5


@pytest.mark.parametrize("route", ["single", "sentinel", "cluster"], indirect=True)
def test_the_job_of_a_killed_worker_runs_again_after_the_grace_period(start_pair, log):
    first, second = start_pair(strategies_lost_job_grace=3)
    first.crash()
    assert log.wait(2) == ["a", "a"]
    second.wait_for_line("has died. Jobs requeued: 1")
    assert "has lost its lease. Jobs requeued: 0" in second.log()
    assert "is silent" not in second.log()


@pytest.mark.parametrize("route", ["single"], indirect=True)
def test_a_worker_that_stops_in_an_outage_outlasts_its_lease_to_confirm_its_job(
    app, route, start_worker, log, command, tmp_path
):
    proxy, settings, server = route
    first = start_worker(project=PROJECT, strategies_lease=None, **settings)
    app.signature("hold", ["a"]).delay()
    log.wait(1)
    wait_until(lambda: server.client.pubsub_channels("*worker*"), "the worker has subscribed")
    first.begin_shutdown()
    proxy.set_mode("silent")
    (tmp_path / "go").touch()
    first.wait_for_line("Trying for up to 303 s")
    proxy.set_mode("healthy")
    assert first.wait() == 0
    assert "No job matches" in command("jobs list")


@pytest.mark.parametrize("route", ["single"], indirect=True)
def test_a_suspended_worker_loses_its_permit_with_its_lease(app, start_pair, log):
    first, _ = start_pair()
    app.signature("hold", ["b"]).delay()
    first.process.send_signal(signal.SIGSTOP)
    assert log.wait(2) == ["a", "b"]
