"""A job that a slot has fetched before an outage does not start without the permits that others have taken since."""

from __future__ import annotations

from contextlib import suppress

import pytest

from celery_strategies.broker.connection import ConnectionLost
from celery_strategies.broker.store import Store


@pytest.mark.parametrize(
    ("task", "call"), [("late", "fetch"), ("work", "fetch"), ("work", "ack_early")]
)
def test_it_waits_for_its_permit_again(clock, make_worker, send, log, monkeypatch, task, call):
    limits = {"queues": {"jobs": {"to": 1}}}
    away = make_worker(strategies_lease=None, strategies_limits=limits)
    other = make_worker()
    # Only a job that is not prompt has an ack of its own.
    send("a b", "jobs", task, 1, expires=600 if call == "ack_early" else None)
    original, slot = getattr(Store, call), away.slots[0].slot

    def lose_reply(*args, **options):
        monkeypatch.setattr(Store, call, original)
        original(*args, **options)
        away._sidecar_context.presence.close()
        other.run_for(clock, 40, 2)
        slot.reserved_after -= 40  # The test's clock leaves the monotonic time alone.
        assert log.read() == ["b"]
        away.run_sidecar()
        raise ConnectionLost("cut off")

    monkeypatch.setattr(Store, call, lose_reply)
    monkeypatch.setattr(slot, "sleep", lambda _: None)
    with suppress(ConnectionLost):
        away.step()
    away.drain()
    assert log.read() == ["b"]
    other.finish()
    other.drain()
    assert log.read()[-1] == "a"
