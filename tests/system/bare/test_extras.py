"""Each extra, without the others."""

from __future__ import annotations

import re
from urllib.request import urlopen

from tests.support.redis_server import free_port
from tests.support.waiting import wait_until
from tests.support.worker import GREEN_POOLS, ROOT
from tests.system.bare.contents import check_contents
from tests.system.bare.environment import Shell, in_environments, read_extras

POOLS = ("asyncio", *GREEN_POOLS)
PUBLISH = """
from proj import fail, report, wait
fail.apply_async(["bolt"], task_id="failed")
print(report.apply_async(["acme"], task_id="done").get(timeout=60), wait.delay("acme").get(timeout=60))
"""
LIST_PAGES = """
from celery_strategies.admin.web import auth, create_app
from proj import app
for rule in create_app(app, authenticator=auth.local).url_map.iter_rules():
    if "GET" in rule.methods and rule.endpoint != "static":
        print(rule.rule)
"""
#: The parameters of the pages that need some.
QUERIES = {
    "/change-jobs": "verb=retry&scope=selected&id=failed",
    "/control": "action=pause&queue=celery",
    "/job": "id=failed",
    "/queue": "name=celery",
    "/return-value": "id=done",
    "/task": "name=proj.fail",
    "/tenant": "name=bolt",
    "/worker": "name=celery@bare",
}


def run_jobs(shell: Shell, pool: str = "prefork") -> str:
    """Start a worker, let it run a few jobs, and return its log."""
    shell.write_project(pool)
    log = shell.start_worker(f"-n celery@bare -P {pool if pool in GREEN_POOLS else 'strategies'}")
    assert "A report for acme A coroutine for acme" in shell.python(PUBLISH)
    return log.read_text()


def start_server(shell: Shell, command: str) -> str:
    """Start a command that serves HTTP, and return its URL."""
    port = free_port()
    url = f"http://127.0.0.1:{port}"
    shell.serve(f"celery -A proj strategies {command} --port {port}", url)
    return url


def fetch(url: str) -> bytes:
    print(url)  # An HTTPError does not name it.
    with urlopen(url) as response:
        return response.read()


def test_these_tests_know_each_extra():
    assert {*POOLS, "metrics", "web"} == set(read_extras())


@in_environments(*read_extras())
def test_the_environment_has_just_what_the_modules_import(shell, versions, extra):
    check_contents(shell, versions, extra)


@in_environments(*POOLS)
def test_a_worker_runs_jobs_in_the_pool(shell, extra):
    log = run_jobs(shell, extra)
    assert ".> fair share: ON" in log  # A stock worker with this pool has no such line.


@in_environments("metrics")
def test_the_exporter_serves_the_metrics_of_a_worker(shell):
    run_jobs(shell)
    url = start_server(shell, "exporter")
    series = re.compile(rb'(?m)^celery_strategies_\w+\{.*task="proj.report".*\} 1\.0$')
    wait_until(lambda: series.search(fetch(f"{url}/metrics")), "the worker has reported the job")


@in_environments("web")
def test_the_dashboard_serves_each_page_and_static_file(shell):
    run_jobs(shell)
    url = start_server(shell, "web --arguments")
    paths = shell.python(LIST_PAGES).split()
    pages = {path: fetch(f"{url}{path}?{QUERIES.get(path, '')}") for path in paths}
    assert b"ValueError" in pages["/job"]
    assert b"celery@bare" in pages["/workers"]
    static = ROOT / "celery_strategies/admin/web/static"
    for file in filter(lambda path: path.is_file(), static.rglob("*")):
        assert fetch(f"{url}/static/{file.relative_to(static)}") == file.read_bytes()
