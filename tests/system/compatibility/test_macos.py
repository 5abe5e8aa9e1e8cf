"""Compare with stock Celery without the system calls that macOS lacks, and with spawned children."""

from __future__ import annotations

from tests.support.worker import MACOS
from tests.system.compatibility.base import StockComparison
from tests.system.compatibility.deployment import Variant


class TestMacOS(StockComparison):
    pool = "prefork"
    # A spawned child imports everything anew, on a machine that may be busy.
    variant = Variant(settings={"worker_proc_alive_timeout": 60}, env=MACOS)
    scenarios = (
        *("inspect tasks", "event fields", "terminated while it runs", "killed while it runs"),
        *("a warm shutdown", "a cold shutdown"),
    )
