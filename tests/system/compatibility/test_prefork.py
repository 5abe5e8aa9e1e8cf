"""Compare the prefork pool with stock Celery's."""

from __future__ import annotations

from tests.system.compatibility.base import StockComparison


class TestPrefork(StockComparison):
    pool = "prefork"
