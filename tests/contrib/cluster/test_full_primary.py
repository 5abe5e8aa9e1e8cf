"""A worker can start, and keeps its jobs, although the primary of its partition is full."""

from __future__ import annotations

import time
from types import SimpleNamespace

import pytest
from celery import chord

from celery_strategies.broker.full_redis import allow_declarations_when_full


@pytest.mark.parametrize("queue", ["jobs", "unmapped"])
def test_a_queue_is_declared_on_full_primaries(app, cluster, map_queues, queue):
    map_queues(jobs="a")
    try:
        for primary in cluster.get_primaries():
            primary.client.config_set("maxmemory", 1)
        with app.connection_for_read() as connection:
            channel = allow_declarations_when_full(connection).default_channel
            assert app.amqp.queues[queue](channel).declare() == queue
    finally:
        for primary in cluster.get_primaries():
            primary.client.config_set("maxmemory", 0)


def test_a_chord_ends_once_the_primaries_have_room(
    app, cluster, map_queues, make_worker, monkeypatch
):
    map_queues(jobs="a")
    app.conf.update(task_ignore_result=False, task_publish_retry=False)

    @app.task(name="echo", shared=False)
    def echo(value):
        return value

    result = chord([echo.s(1), echo.s(2)], echo.s()).delay()
    worker = make_worker()

    def limit_memory(size):
        return [each.client.config_set("maxmemory", size) for each in cluster.get_primaries()]

    fake = SimpleNamespace(monotonic=time.monotonic, sleep=lambda _: limit_memory(0))
    monkeypatch.setattr("celery_strategies.worker.execution.writes.time", fake)
    try:
        while limit_memory(1) and worker.step():
            pass
        assert app.backend.get_result(result.id) == [1, 2]
    finally:
        limit_memory(0)


@pytest.mark.parametrize("is_published", [False, True])
def test_a_write_that_is_too_large_for_a_primary_fails_its_job(
    app, cluster, map_queues, make_worker, is_published
):
    map_queues(jobs="a")

    @app.task(name="export", shared=False, ignore_result=False)
    def export():
        text = "x" * 20_000_000
        return app.send_task("work", [text], argsrepr="").id if is_published else text

    result = export.delay()
    worker = make_worker()
    try:
        for primary in cluster.get_primaries():
            primary.client.config_set("maxmemory", "16mb")
        worker.drain()
    finally:
        for primary in cluster.get_primaries():
            primary.client.config_set("maxmemory", 0)
    assert "too large for Redis" in str(app.backend.get_result(result.id))
