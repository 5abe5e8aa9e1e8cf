"""Compare the gevent pool with stock Celery's."""

from __future__ import annotations

from tests.compatibility.base import StockComparison


class TestGevent(StockComparison):
    pool = "gevent"
