"""The reference deployment gets through a day on a small hosted plan. Stock Celery runs beside it."""

from __future__ import annotations

import re
import subprocess
import sys

import pytest

from tests.support.worker import ROOT
from tests.system.docs.test_pages import BENCHMARK_ENV


@pytest.mark.slow
@pytest.mark.timeout(1200)
def test_a_day_with_a_flood_and_a_deploy_fits_into_25_megabytes():
    command = [sys.executable, "benchmarks/run.py", "small-plan"]
    result = subprocess.run(
        command, cwd=ROOT, text=True, env=BENCHMARK_ENV, capture_output=True, check=False
    )
    assert result.returncode == 0, result.stdout + result.stderr
    ours = dict(re.findall(r"\| (\w[^|]*?) +\| [\d,]+ +\| ([\d,]+) ", result.stdout))
    assert ours["missing"] == ours["failed producers"] == ours["refused writes"] == "0"
    peaks = re.search(r"peak memory, MB +\| (\d+) +\| (\d+)", result.stdout)
    stock_peak, own_peak = map(int, peaks.groups())
    assert stock_peak >= 13, "the flood has not filled half of Redis"
    assert own_peak <= stock_peak + 3
