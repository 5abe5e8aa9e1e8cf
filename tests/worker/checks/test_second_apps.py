"""A project whose tasks are published by another Celery object is told so, and is given no other advice."""

from __future__ import annotations

import subprocess
import sys

import pytest

from tests.support.worker import project_environment

pytestmark = pytest.mark.slow

HEAD = """
from celery import Celery, shared_task
from celery_strategies import setup
from tests.support.project import app
app.set_current()
setup(app, tenant=lambda job: "acme")
URL = app.conf.broker_url
"""
OWN = "@second.task(name='job')\ndef job(): print('ran')"
SHARED = "@shared_task(name='job')\ndef job(): print('ran')"


@pytest.fixture
def run(redis, tmp_path):
    """Return a function that runs Python in the folder of the project, and returns its output."""

    def run(*arguments):
        environment = project_environment(redis.url, {"broker_url": redis.url})
        command = [sys.executable, *arguments]
        done = subprocess.run(
            command, cwd=tmp_path, env=environment, capture_output=True, text=True, check=False
        )
        assert "Traceback" not in done.stderr
        return " ".join(done.stdout.split())

    return run


@pytest.mark.parametrize(
    ("second", "task", "cure"),
    [
        ("Celery('library', broker=URL.removesuffix('/0'))", OWN, "declare the tasks on this app"),
        ("Celery('library', broker=URL); setup(second)", OWN, "declare the tasks on this app"),
        ("Celery('library', broker=URL)", SHARED, "set_as_current=False"),
    ],
    ids=["bare", "without the tenant function", "current"],
)
def test_the_worker_and_doctor_name_the_other_object(
    tmp_path, run, start_worker, second, task, cure
):
    second += "; second.conf.task_default_queue = 'jobs'"
    (tmp_path / "two.py").write_text(f"{HEAD}second = {second}\n{task}")
    run("-c", "from two import job; [job.delay() for _ in range(4)]")
    worker = start_worker(project="two", pool="solo", strategies_silenced_checks=["persistence"])
    worker.wait_for_line("succeeded in", 4)
    assert worker.end() == 0
    [warning] = [line for line in worker.log().splitlines() if "System check (" in line]
    doctor = run("-m", "celery", "-A", "two", "strategies", "doctor")
    for text in (warning, doctor):
        assert "another Celery object, library, which lacks strategies_fair_share" in text
        assert cure in text
    assert "none had a tenant" not in doctor


@pytest.mark.parametrize(
    ("second", "task"),
    [
        ("Celery('library', broker=URL); setup(second, tenant=lambda job: 'acme')", OWN),
        ("Celery('library', broker='redis://127.0.0.1:1')", OWN),
        ("Celery('library', broker=URL, set_as_current=False)", SHARED),
        ("Celery('library', broker=URL); app.set_current()", SHARED),
        ("Celery('library', broker=URL); second.config_from_object('nowhere')", SHARED),
    ],
    ids=["set up too", "another broker", "not current", "created earlier", "unusable"],
)
def test_doctor_is_silent_about_a_harmless_one(tmp_path, run, second, task):
    (tmp_path / "two.py").write_text(f"{HEAD}second = {second}\n{task}")
    assert "library" not in run("-m", "celery", "-A", "two", "strategies", "doctor")


def test_a_worker_is_silent_about_an_object_that_is_no_longer_current(tmp_path, start_worker):
    (tmp_path / "two.py").write_text(
        f"{HEAD}second = Celery('library', broker=URL)\napp.set_current()\n{SHARED}"
    )
    worker = start_worker(project="two", pool="solo")
    worker.wait_for_line("System check (persistence)")
    assert "library" not in worker.log()
