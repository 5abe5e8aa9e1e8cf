"""The checker's other modes. A seed does not fix the timing, so only ``tox -e checker`` collects this module."""

from __future__ import annotations

import subprocess
import sys

import pytest

from tests.support.worker import ROOT


def run_checker(*arguments):
    """Run the checker, require that it finds no violation, and return its output."""
    command = [sys.executable, "-m", "tests.system.checker", *map(str, arguments)]
    with subprocess.Popen(command, cwd=ROOT, stdout=subprocess.PIPE, text=True) as process:
        try:
            output = process.communicate()[0]
        finally:
            process.terminate()  # Unlike SIGKILL, this lets the checker stop its workers.
    print(output)
    assert process.returncode == 0
    return output


@pytest.mark.slow
@pytest.mark.timeout(300)
def test_killed_jobs_run_again_within_their_bars(tmp_path):
    output = run_checker("--recovery", "--seeds", "2-3", "--logs", tmp_path)
    for part in ("child", "main", "container", "machine"):
        assert f": {part}" in output


@pytest.mark.slow
@pytest.mark.timeout(900)
def test_the_guarantees_hold_on_a_cluster(tmp_path):
    run_checker("--cluster", "--seeds", "0-3", "--logs", tmp_path)
