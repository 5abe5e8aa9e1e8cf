"""The seams lead to what they name, and the core does without the features' names."""

from __future__ import annotations

import inspect
import re

import pytest

import celery_strategies
from celery_strategies import features
from celery_strategies.broker.scripts import PATHS, read_source
from tests.support.waiting import wait_until
from tests.support.worker import ROOT

PACKAGE = ROOT / "celery_strategies"


@pytest.mark.parametrize("seam", features.SEAMS)
def test_every_seam_can_be_loaded_and_is_used(seam):
    assert features.load(seam)
    assert any(f'features.load("{seam}")' in path.read_text() for path in PACKAGE.rglob("*.py"))


def test_the_decorator_unique_is_not_hidden_by_the_package_of_that_name():
    for seam in features.SEAMS:
        features.load(seam)
    assert inspect.isfunction(celery_strategies.unique)


def test_the_scripts_send_the_events_that_the_hooks_list_and_unique_jobs_handle():
    sources = "".join(map(read_source, PATHS))
    sent = set(re.findall(r"hooks\.notify\('(\w+)'", sources))
    assert sent == set(re.findall(r"(?m)^--   (on_\w+)\(", read_source("_hooks")))
    assert sent <= set(re.findall(r"(?m)^function unique\.(\w+)", read_source("_unique")))


def test_the_path_of_a_job_rarely_names_unique_or_resumable_jobs():
    scripts = [PATHS[name] for name in ("fetch", "_dequeue", "_reservations", "_settlement")]
    modules = [
        *(PACKAGE / "consumer" / f"{name}.py" for name in ("mixin", "slot", "delivery")),
        *(PACKAGE / "execution" / f"{name}.py" for name in ("delivery", "runner", "admission")),
    ]
    words = re.compile(
        r"(?i:unique|debounc|checkpoint|resumable|resumes)|[Yy]ielded|\b(?:a|that) yields?\b"
    )
    lines = [line for path in scripts + modules for line in path.read_text().splitlines()]
    assert len(named := list(filter(words.search, lines))) <= 20, named


READING_PROJECT = """
import os, sys, traceback
from celery_strategies import checkpointed, limit, setup, unique
from tests.support.project import app, write

def report_file(event, arguments):
    if event == "open" and "/celery_strategies/" in str(arguments[0]):
        callers = {frame.f_globals.get("__package__") for frame, _ in traceback.walk_stack(sys._getframe())}
        if "coverage" not in callers:  # It reads the files that it measures.
            write(f"read {arguments[0]}")

os.register_at_fork(after_in_child=lambda: sys.addaudithook(report_file))
setup(app)

@app.task(name="export", resumable=True)
@unique()
@limit(to=1)
def export():
    for _ in checkpointed(range(2)):
        app.send_task("again", ("retried", 1))
"""


def test_a_prefork_child_reads_no_file_of_the_package(app, start_worker, send, log, tmp_path):
    """A deploy may have replaced or removed the files by the time that a child is started."""
    (tmp_path / "reading.py").write_text(READING_PROJECT)
    start_worker("jobs", "--max-tasks-per-child=1", project="reading")
    send("bad", "jobs", "fail", tenant="acme")
    app.send_task("export")
    wait_until(lambda: log.read().count("retried") == 4)
    assert set(log.read()) == {"bad", "retried"}
