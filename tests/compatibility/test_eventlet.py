"""Compare the eventlet pool with stock Celery's."""

from __future__ import annotations

import pytest

from tests.compatibility.base import StockComparison


@pytest.mark.slow
class TestEventlet(StockComparison):
    pool = "eventlet"
