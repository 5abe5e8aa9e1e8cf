"""The sidecar holds one subscription, which outlives an outage, and is replaced if it may be dead."""

from __future__ import annotations

from contextlib import closing

import pytest

from celery_strategies.admin.diagnosis.doctor import run_checks
from celery_strategies.broker import presence as broker_presence
from celery_strategies.broker.connection import ConnectionLost
from celery_strategies.broker.operations.workers import get_workers
from celery_strategies.consumer.sidecar import heartbeat, presence
from tests.support.proxy import Proxy
from tests.support.waiting import wait_until

ACL_RULES = {
    "subscription": ["-subscribe"],
    "channel": ["resetchannels", "&strategies-doctor"],
    "count": ["-pubsub"],
}


@pytest.fixture
def server(app, start_redis, monkeypatch):
    monkeypatch.setattr(presence, "MIN_DELAY", 0)
    server = start_redis()
    app.conf.update(broker_url=server.url, strategies_lease=None)
    return server


@pytest.fixture
def proxy(app, server):
    with closing(Proxy(lambda: server.port)) as proxy:
        app.conf.broker_url = proxy.url
        yield proxy


def list_channels(server) -> list[int]:
    return sorted(
        int(name.rpartition(":")[2]) for name in server.client.pubsub_channels("*worker*")
    )


def expect_channels(server, *numbers: int) -> None:
    wait_until(lambda: list_channels(server) == list(numbers), f"the channels are {numbers}")


def beat(worker) -> int:
    """Send two heartbeats, and return the number of the channel that Redis then knows, or 0."""
    worker.run_sidecar()
    worker.run_sidecar()
    [registered] = get_workers(worker.context.store, 0)
    return int(registered.presence_channel.rpartition(":")[2] or 0)


def test_a_worker_keeps_one_subscription(server, make_worker):
    worker = make_worker()
    assert [beat(worker), beat(worker)] == [1, 1]
    expect_channels(server, 1)


@pytest.mark.parametrize("settings", [{"strategies_lease": 30}, {"strategies_lost_job_grace": 0}])
def test_a_worker_whose_lease_is_final_has_none(server, make_worker, settings):
    assert beat(make_worker(**settings)) == 0
    expect_channels(server)


def test_a_subscription_that_redis_has_closed_is_replaced(server, make_worker):
    worker = make_worker()
    beat(worker)
    assert server.client.client_kill_filter(_type="pubsub") == 1
    wait_until(lambda: beat(worker) == 2, "there is a new subscription")
    expect_channels(server, 2)


def test_a_subscription_outlives_a_timeout_and_is_then_replaced(
    server, proxy, make_worker, monkeypatch
):
    monkeypatch.setattr("celery_strategies.settings.models.DEFAULT_SHORT_LEASE", 3)
    worker = make_worker()
    beat(worker)
    proxy.set_mode("drop_replies")  # Unlike in an outage, Redis would see a connection close.
    with pytest.raises(ConnectionLost):
        worker.run_sidecar()
    assert list_channels(server) == [1]
    proxy.set_mode("healthy")
    assert beat(worker) == 2
    expect_channels(server, 2)


def test_a_subscription_that_answers_no_ping_is_replaced(server, proxy, make_worker, monkeypatch):
    monkeypatch.setattr("celery_strategies.settings.models.DEFAULT_SHORT_LEASE", 3)
    monkeypatch.setattr(broker_presence, "PING_INTERVAL", 0)
    worker = make_worker()
    assert [beat(worker), beat(worker)] == [1, 1]
    [client] = server.client.client_list("pubsub")
    proxy.blackhole(port=int(client["addr"].rpartition(":")[2]))
    wait_until(lambda: beat(worker) == 2, "there is a new subscription")


def test_a_suspended_worker_gives_its_subscription_up(server, make_worker, monkeypatch):
    worker = make_worker()
    beat(worker)
    with monkeypatch.context() as suspension:
        suspension.setattr(heartbeat, "get_process_state", lambda _: "T")
        worker.run_sidecar()
    expect_channels(server)
    assert beat(worker) == 2


def test_a_subscription_that_a_full_server_has_refused_is_tried_again(
    server, make_worker, monkeypatch
):
    monkeypatch.setattr(presence, "FAILED_DELAY", 0)
    worker = make_worker()
    server.client.config_set("maxmemory", 1)
    beat(worker)
    server.client.config_set("maxmemory", 0)
    assert beat(worker) == 1
    expect_channels(server, 1)


@pytest.mark.parametrize("rules", ACL_RULES.values(), ids=ACL_RULES)
def test_doctor_says_if_an_acl_makes_the_lease_final(app, server, make_worker, rules):
    def is_reported() -> bool:
        return "network outages" in {finding.check for finding in run_checks(app)}

    app.conf.worker_enable_remote_control = False
    assert not is_reported()
    server.client.execute_command("ACL", "SETUSER", "default", *rules)
    assert is_reported()
    assert beat(make_worker()) == ("-pubsub" in rules)
    app.conf.strategies_lease = 30
    assert not is_reported()
