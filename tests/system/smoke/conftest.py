"""Provide the nodes of pytest-celery's ``celery_setup`` fixture as local processes, so Docker is not needed."""

from __future__ import annotations

from collections.abc import Iterator
from functools import partial

import pytest
from pytest_celery import CeleryTestWorker, RedisTestBackend, RedisTestBroker

from tests.system.smoke.containers import RedisContainer, WorkerContainer


@pytest.fixture
def celery_broker(start_redis) -> RedisTestBroker:
    return RedisTestBroker(RedisContainer(start_redis()))


@pytest.fixture
def celery_backend(start_redis) -> Iterator[RedisTestBackend]:
    backend = RedisTestBackend(RedisContainer(start_redis()))
    yield backend
    backend.teardown()


@pytest.fixture
def settings() -> dict[str, object]:
    """The settings of the producer and the workers. Tests override this fixture."""
    return {}


@pytest.fixture
def celery_setup_app(app, celery_setup_config, settings):
    """The test project's app, connected to the setup's broker and backend."""
    app.conf.update({**celery_setup_config, **settings})
    return app


@pytest.fixture
def worker_options() -> dict[str, object]:
    """Keyword arguments for ``start_worker``. Tests override this fixture."""
    return {}


@pytest.fixture
def create_worker_node(celery_setup_app, start_worker, worker_options):
    """Start a worker of the test project, and wrap it in a pytest-celery node."""

    def create(**options: object) -> CeleryTestWorker:
        options = {"queues": "alerts,reports,emails,jobs,celery", **worker_options, **options}
        return CeleryTestWorker(WorkerContainer(partial(start_worker, **options)), celery_setup_app)

    return create


@pytest.fixture
def celery_worker(create_worker_node) -> CeleryTestWorker:
    return create_worker_node()
