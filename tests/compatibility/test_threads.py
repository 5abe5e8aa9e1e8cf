"""Compare the threads pool with stock Celery's."""

from __future__ import annotations

import pytest

from tests.compatibility.base import StockComparison


@pytest.mark.slow
class TestThreads(StockComparison):
    pool = "threads"
