"""Compare the threads pool with stock Celery's."""

from __future__ import annotations

from tests.system.compatibility.base import StockComparison


class TestThreads(StockComparison):
    pool = "threads"
