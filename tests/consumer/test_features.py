"""The features are loaded in time, and get the events of the scripts."""

from __future__ import annotations

import re
import subprocess
import sys

import pytest
from kombu.utils.imports import symbol_by_name

from celery_strategies.broker.scripts import PATHS, read_source
from celery_strategies.consumer import features
from celery_strategies.consumer.features import FEATURES, Feature
from tests.support.waiting import wait_until


def test_the_scripts_send_the_events_that_the_hooks_list_and_unique_jobs_handle():
    sources = "".join(map(read_source, PATHS))
    sent = set(re.findall(r"hooks\.notify\('(\w+)'", sources))
    assert sent == set(re.findall(r"(?m)^--   (on_\w+)\(", read_source("_hooks")))
    assert sent <= set(re.findall(r"(?m)^function unique\.(\w+)", read_source("_unique")))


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


@pytest.mark.parametrize("name", FEATURES)
def test_a_feature_has_only_hooks_that_its_host_calls(name):
    hooks = {hook for hook in vars(symbol_by_name(name)) if not hook.startswith("_")}
    assert hooks <= vars(Feature).keys()
    assert {"sidecar" if hook == "create_duties" else "worker" for hook in hooks} == {
        FEATURES[name]
    }


def test_a_feature_that_overrides_no_hook_gives_the_sidecar_no_duty(monkeypatch):
    monkeypatch.setattr(features, "get_features", lambda host: (Feature(),))
    assert features.create_duties(worker=None) == []


@pytest.mark.parametrize(
    ("host", "unwanted"),
    [("worker", "worker.execution contrib.stats"), ("sidecar", "worker.execution contrib.topics")],
)
def test_loading_the_features_imports_only_what_the_host_needs(host, unwanted):
    code = f"import sys, celery_strategies.consumer.features as f; f.get_features({host!r}); print(*sys.modules)"
    loaded = subprocess.check_output([sys.executable, "-c", code], text=True).split()
    assert not {f"celery_strategies.{name}" for name in unwanted.split()} & set(loaded)
