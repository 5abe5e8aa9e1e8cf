"""Real clusters, and an app whose broker and result backend are on one."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing

import pytest
from celery import Celery

from tests.support.redis_cluster import RedisCluster


@pytest.fixture(scope="session")
def shared_cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[RedisCluster]:
    with closing(RedisCluster(tmp_path_factory.mktemp("cluster"))) as cluster:
        cluster.wait_until_replicas_are_listed()  # Otherwise doctor would warn about them.
        yield cluster


@pytest.fixture
def cluster(shared_cluster: RedisCluster, app: Celery) -> RedisCluster:
    """The shared cluster, flushed, as the app's broker and backend. Tests must leave its slots where they are."""
    shared_cluster.flush()
    app.conf.broker_url = app.conf.result_backend = shared_cluster.url
    return shared_cluster


@pytest.fixture
def start_cluster(app: Celery, tmp_path) -> Iterator[Callable[..., RedisCluster]]:
    """Start a cluster that the test may damage, as the app's broker and backend."""
    with ExitStack() as stack:

        def start(*options: str, **kwargs) -> RedisCluster:
            cluster = stack.enter_context(closing(RedisCluster(tmp_path, *options, **kwargs)))
            app.conf.broker_url = app.conf.result_backend = cluster.url
            return cluster

        yield start


@pytest.fixture
def map_queues(app: Celery) -> Callable[..., None]:
    """Set the app's partitions, also after it has published: ``map_queues(jobs=["a", "b"], reports="c")``."""

    def map_queues(**partitions: object) -> None:
        app.conf.broker_transport_options = {"partitions": partitions}
        app.amqp._producer_pool = app._pool = None

    return map_queues
