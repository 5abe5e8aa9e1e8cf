"""Consumer priority does not depend on the time of day."""

from __future__ import annotations

import pytest

from celery_strategies.broker.models import QueueOptions
from tests.broker.fleet import Fleet


@pytest.mark.slow
@pytest.mark.parametrize("minutes", [-1, 1], ids=["back", "forward"])
def test_a_standby_waits_and_takes_over_after_a_step_of_the_clock(
    fleet: Fleet, clock, set_clock, minutes
):
    def renew_high():
        fleet.heartbeat("high", consumer_priority=10, queues=["jobs"], lease=2)

    def fetch_as_standby():
        fleet.heartbeat("worker", queues=["jobs"], lease=2)
        return fleet.slot().fetch()

    fleet.store.set_queue_options("jobs", QueueOptions(single_active=True))
    fleet.publish("a*1")
    renew_high()
    assert fetch_as_standby() is None
    set_clock(minutes)
    renew_high()
    assert fetch_as_standby() is None
    assert clock.advance_until(fetch_as_standby) == "a1"
