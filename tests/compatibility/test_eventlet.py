"""Compare the eventlet pool with stock Celery's."""

from __future__ import annotations

import pytest

from tests.compatibility.base import StockComparison


@pytest.mark.exhaustive
class TestEventlet(StockComparison):
    pool = "eventlet"
