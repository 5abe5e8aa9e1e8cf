"""The sections of docs/guides/recipes.md that need other libraries."""

from __future__ import annotations

import os
import signal
from collections.abc import Iterator
from contextlib import closing

import pytest

from tests.support.waiting import wait_until
from tests.support.worker import ROOT, STARTUP_TIMEOUT
from tests.system.docs.page import PageRunner, parse_section
from tests.system.neighbours.test_sentry import sentry  # noqa: F401  # A fixture.

GUIDE = ROOT / "docs" / "guides" / "recipes.md"


@pytest.fixture
def project(redis, tmp_path) -> Iterator[PageRunner]:
    """The project of the section about logs, which the later ones extend."""
    with closing(PageRunner(tmp_path, redis)) as runner:
        runner.write(parse_section(GUIDE, "The tenant in logs")[0], GUIDE.name)
        yield runner


def test_each_error_in_sentry_has_the_tenant_of_its_own_job(project, sentry):  # noqa: F811
    project.env["SENTRY_DSN"] = f"http://key@127.0.0.1:{sentry.server_port}/1"
    project.run_page(GUIDE, blocks=parse_section(GUIDE, "The tenant in Sentry"))
    project.run("celery -A proj worker -P strategies -c 1", "", "the worker")
    tenants = ["acme", None, "bolt"]
    code = f"for name in {tenants}: proj.report.apply_async([name], task_id=str(name))"
    project.run(f'python -c "import proj\n{code}"', "", "the jobs")
    wait_until(lambda: len(sentry.errors) >= 3, "all errors have arrived")
    tags = {each["tags"]["celery_task_id"]: each["tags"].get("tenant") for each in sentry.errors}
    assert tags == {str(name): name for name in tenants}


def test_a_second_redbeat_takes_over_when_the_first_is_killed(project, tmp_path):
    project.run_page(GUIDE, blocks=parse_section(GUIDE, "A scheduler that survives a machine"))
    first, second, worker = (tmp_path / name for name in ("first", "second", "worker"))

    def start(command, log, line):
        project.running.append(project.start(f"celery -A proj {command} -l DEBUG", log))
        wait_until(lambda: line in log.read_text(), line, STARTUP_TIMEOUT)

    def count_sent(log):
        return log.read_text().count("Sending due task report")

    start("beat", first, "Sending due task report")
    start("beat", second, "Acquiring lock")
    sent = count_sent(first)
    wait_until(lambda: count_sent(first) > sent, "the first goes on", 60)
    assert "Acquired lock" not in second.read_text()
    os.killpg(project.running[0].pid, signal.SIGKILL)
    project.running.pop(0).wait()
    start("worker -P strategies -c 1", worker, "[acme] Task proj.report")
    wait_until(lambda: count_sent(second), "the second has taken over", 60)
    wait_until(lambda: worker.read_text().count("[acme] Task proj.report") > count_sent(first))


LOCKED_TASKS = """
import pathlib, time
app.conf.ONCE = {"backend": "celery_once.backends.Redis", "settings": {"url": app.conf.broker_url}}

def sync(customer):
    pathlib.Path("started").touch()
    time.sleep(600)

once = app.task(name="once", base=QueueOnce, once={"graceful": True})(sync)
singleton = app.task(name="singleton", base=Singleton)(sync)
"""


@pytest.mark.parametrize("task", ["once", "singleton"])
def test_a_cancelled_job_frees_its_lock(project, tmp_path, task):
    title = "The locks of celery-once and celery-singleton"
    project.run_page(GUIDE, blocks=parse_section(GUIDE, title))
    with (tmp_path / "proj.py").open("a") as file:
        file.write(LOCKED_TASKS)
    project.run("celery -A proj worker -P strategies -c 1", "", "the worker")
    started = tmp_path / "started"
    for _ in range(2):
        code = f"for name in 'aabbcc': proj.{task}.delay(name)"
        project.run(f'python -c "import proj\n{code}"', "", "the jobs")
        wait_until(started.exists, "a job runs")
        started.unlink()
        cancel = f"celery -A proj strategies jobs cancel --task {task} --terminate --force"
        project.run(cancel, "3 jobs cancelled\n...", "the cancel")
