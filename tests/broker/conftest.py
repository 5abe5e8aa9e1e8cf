"""The scripts in Redis, as slots call them. No worker runs here."""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Iterator

import pytest

from celery_strategies.broker import scripts
from celery_strategies.broker.keys import KombuNames
from tests.broker.fleet import Fleet
from tests.support.redis_server import RedisServer


@pytest.fixture
def fleet(request: pytest.FixtureRequest, redis: RedisServer) -> Iterator[Fleet]:
    """Workers without processes. The time stands still, so that no lock or lease ends on a busy machine."""
    if not request.node.get_closest_marker("real_time") and "set_clock" not in request.fixturenames:
        request.getfixturevalue("clock")
    fleet = Fleet(redis)
    yield fleet
    fleet.close()


@pytest.fixture
def set_clock(redis: RedisServer, monkeypatch: pytest.MonkeyPatch) -> Callable[[int], object]:
    """Return a function that shifts the time which all scripts read by a number of minutes."""
    line = "local time = redis.call('TIME')"
    shifted = f"{line}\ntime[1] = string.format('%d', time[1] + 60 * (redis.call('GET', 'clock shift') or 0))"
    assert line in scripts.read_source("lib/clock")

    def load_shifted(name: str, kombu_names: KombuNames) -> scripts.Script:
        source = scripts.load_script(name, kombu_names).source.replace(line, shifted)
        return scripts.Script(source, hashlib.sha1(source.encode()).hexdigest())

    monkeypatch.setattr("celery_strategies.broker.store.base.load_script", load_shifted)
    return lambda minutes: redis.client.set("clock shift", minutes)
