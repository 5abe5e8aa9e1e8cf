"""The reference deployment gets through a day on a small hosted plan, as it does on stock Celery."""

from __future__ import annotations

import re
import subprocess
import sys

import pytest

from tests.docs.test_pages import BENCHMARK_ENV
from tests.support.worker import ROOT


@pytest.mark.slow
def test_a_day_with_a_flood_and_a_deploy_fits_into_25_megabytes(stock):
    command = [
        sys.executable,
        "benchmarks/run.py",
        "small-plan",
        "stock" if stock else "strategies",
    ]
    table = subprocess.check_output(command, cwd=ROOT, text=True, env=BENCHMARK_ENV)
    figures = dict(re.findall(r"\| (\w[^|]*?) +\| ([\d,]+) ", table))
    assert figures["missing"] == figures["failed producers"] == figures["refused writes"] == "0"
