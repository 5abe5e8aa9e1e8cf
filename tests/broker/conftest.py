"""The scripts in Redis, as slots call them. No worker runs here."""

from __future__ import annotations

from collections.abc import Callable, Iterator

import pytest

from tests.broker.fleet import Fleet
from tests.support.clock import Clock
from tests.support.redis_server import RedisServer


@pytest.fixture
def fleet(request: pytest.FixtureRequest, redis: RedisServer) -> Iterator[Fleet]:
    """Workers without processes. The time stands still, so that no lock or lease ends on a busy machine."""
    if not request.node.get_closest_marker("real_time"):
        request.getfixturevalue("clock")
    fleet = Fleet(redis)
    yield fleet
    fleet.close()


@pytest.fixture
def set_clock(clock: Clock) -> Callable[[int], None]:
    """Return a function that sets the clock of Redis a number of minutes ahead of the clients' clock."""
    return lambda minutes: clock.set_server_offset(60 * minutes)
