"""Compare the gevent pool with stock Celery's."""

from __future__ import annotations

from tests.system.compatibility.base import StockComparison


class TestGevent(StockComparison):
    pool = "gevent"
