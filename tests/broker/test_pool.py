"""The slots of a process have the connections that their jobs need, and no more."""

from __future__ import annotations

import math
import socket
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager
from functools import partial
from types import SimpleNamespace

import pytest
from kombu import Connection

from celery_strategies.broker import pool as pool_module
from celery_strategies.broker.connect import Broker
from celery_strategies.broker.connection import ConnectFailed
from celery_strategies.broker.pool import StorePool
from tests.support.proxy import Proxy
from tests.support.waiting import wait_until

SLOTS = 12


@pytest.fixture
def server(start_redis):
    return start_redis(keep=False)


@pytest.fixture
def make_pool(server, monkeypatch):
    """Create a pool that soon gives its spare connections back."""
    monkeypatch.setattr(pool_module, "SPARE_SECONDS", 0.3)
    pools = []

    def make(limit, shortage=None):
        pools.append(StorePool(Broker([Connection(server.url)]), limit, shortage))
        return pools[-1]

    yield make
    wait_until(lambda: not count_timers(), "no timer is left")
    for pool in pools:
        with pool.acquire() as store:
            store.close()


def count_timers():
    return sum(each.name == "Connections" for each in threading.enumerate())


def count_connections(server):
    """Count those that have served a slot."""
    return sum(each["cmd"] == "echo" for each in server.client.client_list())


@contextmanager
def keep_busy(pool, *, for_job=True):
    """Make slots compete for connections during the block. Yield a function that waits for some more calls."""
    calls, is_over = [], threading.Event()

    def call_repeatedly():
        while not is_over.is_set():
            store = pool.get(for_job=for_job)
            try:
                calls.append(store.connection.execute("ECHO", "call"))
                time.sleep(0.005)  # As if Redis were far away.
            finally:
                pool.put(store)
            time.sleep(0.001)

    def wait_for_calls(count):
        target = len(calls) + count
        wait_until(lambda: len(calls) >= target, f"{count} calls")

    with ThreadPoolExecutor(SLOTS) as threads:
        slots = [threads.submit(call_repeatedly) for _ in range(SLOTS)]
        try:
            yield wait_for_calls
        finally:
            is_over.set()
    assert [each.exception() for each in slots] == [None] * SLOTS


def test_jobs_that_wait_get_more_connections_up_to_the_limit_and_give_them_back(server, make_pool):
    with keep_busy(make_pool(3)) as wait_for_calls:
        wait_until(lambda: count_connections(server) == 3, "the pool has grown")
        wait_for_calls(200)
        assert count_connections(server) == 3
    wait_until(lambda: count_connections(server) == 1, "the idle pool has shrunk")
    wait_until(lambda: not count_timers(), "the pool has no timer")


def test_a_job_does_not_wait_for_a_slot_that_keeps_taking_the_only_connection(make_pool):
    pool = make_pool(2)
    with ThreadPoolExecutor(1) as threads, pool.acquire() as first:
        first.ping()
        second = threads.submit(pool.get)
        wait_until(second.done, "the pool has grown")
        pool.put(second.result())
    assert second.result() is not first


def test_a_store_connects_only_once(server, make_pool):
    before = server.client.info("stats")["total_connections_received"]
    with make_pool(1).acquire() as store:
        store.ping()
    assert server.client.info("stats")["total_connections_received"] == before + 1


def test_slots_without_a_job_share_one_connection(server, make_pool):
    with keep_busy(make_pool(3), for_job=False) as wait_for_calls:
        wait_for_calls(100)
        assert count_connections(server) == 1


def test_a_refused_connection_is_logged_once_and_fails_no_call(server, make_pool, caplog):
    pool = make_pool(5)
    with pool.acquire() as store:
        store.ping()
    server.client.config_set("maxclients", 1)
    with keep_busy(pool):
        wait_until(lambda: server.client.info("stats")["rejected_connections"] > 5, "refusals")
        assert count_connections(server) == 1
        server.client.config_set("maxclients", 100)
        wait_until(lambda: count_connections(server) == 5, "the pool has grown after all")
    [line] = (each for each in caplog.messages if "connection" in each)
    assert "The slots go on with the 1 that they have" in line


def test_one_free_place_is_enough_to_connect(server, make_pool):
    server.client.config_set("maxclients", len(server.client.client_list()) + 1)
    with keep_busy(make_pool(5), for_job=False) as wait_for_calls:
        wait_for_calls(1)


def test_spare_connections_leave_a_quarter_of_a_small_server_to_others(server, make_pool, caplog):
    server.client.config_set("maxclients", 60)
    with ExitStack() as others:
        for _ in range(42 - len(server.client.client_list())):
            others.enter_context(socket.create_connection(("127.0.0.1", server.port)))
        with keep_busy(make_pool(6)) as wait_for_calls:
            wait_until(lambda: count_connections(server) == 3, "the pool has grown")
            wait_for_calls(500)
            assert count_connections(server) == 3
    assert "of its 60 connections are in use" in caplog.text


def test_busy_slots_give_their_spare_connections_to_the_rest_of_the_worker(server, make_pool):
    shortage = SimpleNamespace(connect_failed_at=0)
    with keep_busy(make_pool(3, shortage)) as wait_for_calls:
        wait_until(lambda: count_connections(server) == 3, "the pool has grown")
        shortage.connect_failed_at = math.inf
        wait_until(lambda: count_connections(server) == 1, "the pool has shrunk")
        wait_for_calls(50)
        assert count_connections(server) == 1


def test_a_spare_that_has_lost_its_connection_is_not_handed_out_again(server, make_pool):
    with keep_busy(pool := make_pool(2)) as wait_for_calls:
        wait_until(lambda: count_connections(server) == 2, "the pool has grown")
        server.client.config_set("maxclients", 1)
        with pool.acquire() as store:
            store.close()
        wait_for_calls(50)


def test_slots_that_wait_for_a_silent_server_fail_together(server):
    with closing(Proxy(lambda: server.port)) as proxy:
        proxy.set_mode("silent")
        broker, attempts = Broker([Connection(proxy.url)]), []
        connect, broker.open_store = broker.connect, partial(broker.open_store, timeout=1)
        broker.connect = lambda timeout: attempts.append(timeout) or connect(timeout)
        pool = StorePool(broker)

        def ping():
            with pytest.raises(ConnectFailed, match="Timeout"), pool.acquire() as store:
                store.ping()

        with ThreadPoolExecutor(4) as threads:
            for each in [threads.submit(ping) for _ in range(4)]:
                each.result()
    assert len(attempts) == 1


@pytest.mark.parametrize(
    ("options", "limit"),
    [({}, 32), ({"max_connections": 3}, 3), ({"max_connections": None}, 32)],
)
def test_the_limit_is_kombus_option(options, limit):
    assert Broker([Connection("redis://", transport_options=options)]).max_connections == limit
