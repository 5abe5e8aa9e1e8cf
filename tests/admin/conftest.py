"""Fixtures that put jobs into any state without running a worker."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import replace
from types import SimpleNamespace
from typing import Any

import pytest
from celery import Celery

from celery_strategies.admin.connection import connect
from celery_strategies.admin.jobs import custom_states
from celery_strategies.admin.migration import rollback
from celery_strategies.broker.models import (
    DeliveryTag,
    QueueSpec,
    Reservation,
    TaskLimit,
    WorkerInfo,
)
from celery_strategies.broker.store import Store
from tests.support.clock import Clock


@pytest.fixture
def store(app: Celery) -> Iterator[Store]:
    with connect(app) as store:
        yield store


class FakeWorker:
    """A worker that is registered in Redis but executes nothing. A fetched job runs until the test acks it."""

    def __init__(self, store: Store, info: WorkerInfo):
        self.store, self.info = store, info
        store.heartbeat(info.name, info)

    def expire_lease(self) -> None:
        self.store.heartbeat(self.info.name, replace(self.info, lease=0))

    def fetch(self, slot: int = 0, ack: DeliveryTag | None = None) -> Reservation | None:
        queues = [QueueSpec(queue) for queue in self.info.queues]
        return self.store.fetch(
            self.info.name, slot, queues, self.info.strategy, ranks=self.info.ranks, ack=ack
        )

    def acquire(self, reservation: Reservation, limit: TaskLimit) -> bool:
        return bool(self.store.acquire_limits(reservation.tag, [limit]))


@pytest.fixture
def fake_worker(store: Store, monkeypatch: pytest.MonkeyPatch) -> Callable[..., FakeWorker]:
    """Register a fake worker: ``fake_worker("web1", "alerts jobs", slots=2)``."""
    monkeypatch.setattr(rollback, "MAX_WAIT", 0)  # It sends no further heartbeat.

    def register(
        name: str = "web1", queues: str = "jobs", slots: int = 4, **fields: Any
    ) -> FakeWorker:
        info = WorkerInfo(
            name, queues=tuple(queues.split()), slots=slots, **{"lease": 120, **fields}
        )
        return FakeWorker(store, info)

    return register


@pytest.fixture
def patient_backend(monkeypatch: pytest.MonkeyPatch) -> None:
    """Wait for the result backend for as long as an overloaded machine may need."""
    monkeypatch.setattr(custom_states, "READ_TIMEOUT", 60)


@pytest.fixture
def timed_runs(clock: Clock, monkeypatch: pytest.MonkeyPatch) -> None:
    """Let the slots of in-process workers measure run times by the stopped clock."""
    stopped = SimpleNamespace(time=clock.time, monotonic=clock.time)
    monkeypatch.setattr("celery_strategies.consumer.delivery.time", stopped)
