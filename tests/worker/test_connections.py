"""A worker opens the documented number of Redis connections."""

from __future__ import annotations

import pytest

from tests.support.records import get_records
from tests.support.waiting import wait_until

#: Connections of a worker without gossip, not counting its slots.
BASE_CONNECTIONS = 6
#: The most connections that the slots of one process share.
MAX_POOL_SIZE = 32


@pytest.mark.slow
@pytest.mark.parametrize(
    ("pool", "slots", "connections"),
    [
        ("prefork", 3, BASE_CONNECTIONS + 3),
        ("solo", 1, BASE_CONNECTIONS + 1),
        ("threads", 3, BASE_CONNECTIONS + 3),
        ("threads", 100, BASE_CONNECTIONS + MAX_POOL_SIZE),
        ("gevent", 1000, BASE_CONNECTIONS + MAX_POOL_SIZE),
    ],
)
@pytest.mark.parametrize("events", [(), ("-E",)], ids=["quiet", "events"])
def test_connection_count_matches_the_documentation(
    start_redis, app, send, start_worker, pool, slots, connections, events
):
    # On the shared server, clients of earlier tests could connect or disconnect during the count.
    redis = start_redis(keep=False)
    app.conf.broker_url = redis.url
    app.conf.result_backend = None  # The backend would open its own connections.
    jobs = " ".join(map(str, range(min(slots, MAX_POOL_SIZE))))
    send(jobs, "jobs", "add", 1)  # Now the producer is connected.
    others = len(redis.client.client_list())
    worker = start_worker("jobs", *events, pool=pool, slots=slots, wait=False)  # Without the ping.
    worker.wait_for_line(" ready.")
    send(jobs, "jobs", "add", 1)
    wait_until(lambda: not redis.client.keys("jobs*") and not get_records(redis, "running"))

    def count_opened(min_age=0):
        return sum(int(client["age"]) >= min_age for client in redis.client.client_list()) - others

    # The sidecar starts last, and briefly opens an extra connection, so wait for the lasting ones.
    wait_until(lambda: count_opened(min_age=2) >= connections, f"{connections} connections")
    wait_until(lambda: count_opened() == connections, "the main process has closed its idle one")
    worker.wait_for_ping()
    wait_until(lambda: count_opened() <= connections + 2, "a reply has added at most two")
    worker.close()
    wait_until(lambda: count_opened() == 0, "all of them were the worker's")
