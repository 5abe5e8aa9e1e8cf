"""How a worker comes to use the strategies pool, and for which brokers it refuses to."""

from __future__ import annotations

import pytest

#: A project that knows celery_strategies only through its settings.
PROJECT = """
from celery import Celery

app = Celery(broker={url!r})
app.conf.update(imports=["celery_strategies"], worker_pool="strategies")
"""


# Celery's default for -P is prefork, which the setting worker_pool replaces.
@pytest.mark.slow
@pytest.mark.parametrize("pool", ["strategies", "prefork"], ids=["option", "setting"])
def test_the_pool_is_selected_without_an_environment_variable(redis, start_worker, tmp_path, pool):
    (tmp_path / "plain.py").write_text(PROJECT.format(url=redis.url))
    start_worker("jobs", "-P", pool, project="plain", script=True)
    assert redis.client.zcard("strategies:workers") == 1


@pytest.mark.slow
@pytest.mark.parametrize("url", ["amqp://127.0.0.1:1", "memory://"])
def test_another_broker_is_refused_without_a_traceback(start_worker, url):
    worker = start_worker(broker_url=url, wait=False)
    assert worker.wait() == 1
    assert worker.log().count("supports Redis only") == 1
    assert "Traceback" not in worker.log()
