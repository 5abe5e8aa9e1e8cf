"""Whoever follows a page sees what it shows."""

from __future__ import annotations

import re
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.docs.page import PAGES, Reader, code
from tests.support.worker import ROOT


@pytest.fixture
def reader(redis, tmp_path) -> Iterator[Reader]:
    reader = Reader(tmp_path, redis)
    yield reader
    reader.close()


@pytest.mark.slow
@pytest.mark.timeout(300)  # Each command of a page is a program of its own.
@pytest.mark.parametrize("page", PAGES, ids=lambda page: page.name)
def test_a_page_works_as_it_stands(reader: Reader, page: Path) -> None:
    reader.follow(page)


def test_the_commands_in_the_text_and_in_the_reference_run(app, start_worker, send, log, command):
    """Those that serve have blocks of their own in a page, and tests/deploy runs the probe."""
    app.conf.strategies_fair_share = True
    worker = start_worker("reports,exports,celery")
    send("long", "reports", "work", 60, tenant="acme", task_id="TASK_ID")
    log.wait(1)
    example = re.compile(r"celery -A proj strategies (?!exporter|web|alive)([^[]+)")
    lines = {found[1] for page in PAGES for found in map(example.fullmatch, code(page)) if found}
    assert len(lines) > 10
    last = {line for line in lines if line.startswith("rollback")}
    for line in sorted(lines - last):
        assert command(f"{line} --force" if line.startswith("purge") else line)
    worker.end(signal.SIGQUIT)
    for line in last:
        assert command(line)


@pytest.mark.slow
def test_the_benchmark_of_the_readme_prints_its_four_figures():
    [line] = [line for line in code(ROOT / "README.md") if "benchmarks/" in line]
    short = [sys.executable, *line.split()[1:], "--rounds", "1", "--jobs", "200"]
    table = subprocess.check_output(short, cwd=ROOT, text=True)
    assert len(re.findall(r"(celery|strategies) (prefork|threads) +[1-9]", table)) == 4
