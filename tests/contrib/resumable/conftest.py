"""Fixtures for the tests of jobs with checkpoints."""

from __future__ import annotations

import pytest

from celery_strategies.contrib.resumable import job
from tests.broker.conftest import fleet, set_clock  # noqa: F401  # Fixtures.


@pytest.fixture
def no_throttle(app, monkeypatch):
    """Every checkpoint calls Redis, and every job has had its time slice."""
    monkeypatch.setattr(job, "CALL_INTERVAL", 0)
    app.conf.strategies_time_slice = 0
