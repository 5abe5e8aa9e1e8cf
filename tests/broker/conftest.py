"""The scripts in Redis, as slots call them. No worker runs here."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from tests.broker.fleet import Fleet
from tests.support.redis_server import RedisServer


@pytest.fixture
def fleet(redis: RedisServer) -> Iterator[Fleet]:
    fleet = Fleet(redis)
    yield fleet
    fleet.close()
