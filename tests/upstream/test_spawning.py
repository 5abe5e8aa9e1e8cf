"""Any callable in the settings reaches a spawned process, and sees the state of that process."""

from __future__ import annotations

import copy
import os
import pickle
import subprocess
import sys
import threading
from contextlib import closing

import pytest
from celery import Celery

from celery_strategies import ImproperlyConfigured, setup
from tests.support.processes import ProcessTree
from tests.support.worker import MACOS, PYTHONPATH, project_environment

#: The tenant function of each case returns the value of ``state``, which only the new process sets.
MODULE = """
import contextvars, functools, threading, types
from celery import Celery
from celery_strategies import setup

state = contextvars.ContextVar("state")

class Resolver:
    def __init__(self):
        self.lock = threading.Lock()
    def __call__(self, job):
        return state.get()

def create(suffix):
    def get_tenant(job, *, prefix=""):
        return prefix + state.get() + suffix
    return get_tenant

def create_with_app(app):
    return lambda job: app.conf.marker and state.get()

def create_with_lock():
    lock = threading.Lock()
    return lambda job: lock and state.get()

app = Celery("proj")
app.conf.marker = True
setup(app)
{}
"""
CASES = {
    "lambda": "setup(app, tenant=lambda job: state.get())",
    "two on a line": "setup(app, tenant=[lambda job: 'no', lambda job: state.get(), lambda job: 'no'][1])",
    "assigned": "app.conf.strategies_fair_share = lambda job: state.get()",
    "in a dict": "app.config_from_object({'strategies_fair_share': lambda job: state.get()})",
    "in an object": "app.config_from_object(types.SimpleNamespace(strategies_fair_share=lambda job: state.get()))",
    "nested": "setup(app, tenant=create(''))",
    "partial": "setup(app, tenant=functools.partial(lambda _, job: state.get(), 1))",
    "refers to the app": "setup(app, tenant=create_with_app(app))",
    "cached": "setup(app, tenant=functools.cache(lambda job: state.get()))",
    "object with a lock": "setup(app, tenant=Resolver())",
    "bound method": "setup(app, tenant=Resolver().__call__)",
    "closure with a lock": "setup(app, tenant=create_with_lock())",
}
DUMP = "import pickle, proj; open('app.pickle', 'wb').write(pickle.dumps(proj.app))"
LOAD = """
import pickle, sys
from celery_strategies.settings import load_settings

app = pickle.load(open("app.pickle", "rb"))
assert "proj" not in sys.modules, "Celery must be the one that imports the tasks"
import proj
app.set_current()
proj.state.set("child")
print(load_settings(app.conf).fair_share(None))
"""
PROJECT = """
import contextvars
from celery import signals
from tests.support.project import app, write
import celery_strategies

state = contextvars.ContextVar("state", default="parent")
app.conf.strategies_fair_share = lambda job: state.get()
app.conf.strategies_strategy = lambda queues: queues
app.conf.beat_schedule = {"tick": {"task": "parent", "schedule": 1}}

@app.task(name="parent")
def parent():
    state.set("child")
    child.delay()

@app.task(name="child")
def child():
    write(child.request.headers["fair_key"])
"""
#: No task imports the module of the app, so a spawned child first imports it for the tenant function.
APP_BESIDE_TASKS = """
from tests.support.project import app as base
from celery import Celery
from celery_strategies import setup

app = Celery("proj", include=["shared"], changes=dict(base.conf.changes))
setup(app, tenant=lambda job: "acme")
"""
SHARED_TASKS = """
import os
from celery import shared_task
from redis import Redis

@shared_task(name="parent")
def parent():
    child.delay()

@shared_task(name="child")
def child():
    Redis.from_url(os.environ["URL"]).rpush("log", child.request.headers["fair_key"])
"""
SCRIPT = """
import os, sys
from celery import Celery, Task, signals
from redis import Redis
from celery_strategies import current_tenant, setup

class Flaky(Exception): pass
class Base(Task):
    autoretry_for = (Flaky,)
    default_retry_delay = 0

app = Celery("script", broker=os.environ["URL"], task_cls=Base)
app.conf.update(task_default_queue="jobs", worker_proc_alive_timeout=60)
process = "parent"

@signals.worker_process_init.connect
def initialize(**_):
    global process
    process = "child"

@app.task(name="parent", bind=True)
def parent(self):
    if not self.request.retries:
        raise Flaky
    self.app.send_task("child")  # On macOS, the script's global `app` is another one in a stock child.

@app.task(name="child")
def child():
    Redis.from_url(os.environ["URL"]).rpush("log", current_tenant())

if __name__ == "__main__":
    prefix = "set in the "
    setup(app, tenant=lambda job: prefix + process)
    app.worker_main(["worker", "-c", "1", "-P", sys.argv[1], "--without-mingle"])
"""


@pytest.mark.slow
@pytest.mark.parametrize("line", CASES.values(), ids=list(CASES))
def test_a_callable_sees_the_globals_of_the_new_process(tmp_path, line):
    (tmp_path / "proj.py").write_text(MODULE.replace("{}", line))
    options = {"cwd": tmp_path, "env": project_environment("", {}), "text": True}
    subprocess.check_call([sys.executable, "-c", DUMP], **options)
    assert subprocess.check_output([sys.executable, "-c", LOAD], **options) == "child\n"


def test_a_callable_that_can_be_neither_copied_nor_imported_is_named():
    app = Celery(set_as_current=False)
    lock = threading.Lock()
    setup(app, tenant=lambda job: lock)
    with pytest.raises(ImproperlyConfigured, match="strategies_fair_share cannot be pickled"):
        pickle.dumps(app)


@pytest.mark.parametrize("tenant", [None, lambda job: "acme"], ids=["plain", "lambda"])
def test_an_app_can_still_be_copied(tenant):
    app = Celery("proj", set_as_current=False)
    setup(app, tenant=tenant)
    assert copy.copy(app).main == copy.deepcopy(app).main == "proj"


@pytest.mark.parametrize("options", [(), ("-B",)], ids=["worker", "beat"])
def test_a_worker_spawns_its_processes_with_lambdas_in_the_settings(
    start_worker, app, log, tmp_path, stock, options
):
    (tmp_path / "proj.py").write_text(PROJECT)
    start_worker(
        "jobs", *options, project="proj", stock=stock, env=MACOS, worker_proc_alive_timeout=60
    )
    if not options:
        app.send_task("parent", ignore_result=True)
    assert log.wait(1, timeout=60)[0] == "child"


def test_loading_a_callable_keeps_the_app_that_runs_the_jobs(
    start_worker, app, redis, log, tmp_path, stock
):
    (tmp_path / "proj.py").write_text(APP_BESIDE_TASKS)
    (tmp_path / "shared.py").write_text(SHARED_TASKS)
    env = {**MACOS, "URL": redis.url}
    start_worker(project="proj", script=True, stock=stock, env=env, worker_proc_alive_timeout=60)
    app.send_task("parent", ignore_result=True)
    assert log.wait(1, timeout=60) == ["acme"]


@pytest.mark.slow
@pytest.mark.parametrize("pool", ["prefork", "strategies"])
def test_a_script_keeps_its_classes_and_its_globals(app, redis, log, tmp_path, pool):
    (tmp_path / "script.py").write_text(SCRIPT)
    env = {**project_environment(redis.url, {}), **MACOS, "URL": redis.url}
    app.send_task("parent", ignore_result=True)
    command = [sys.executable, "script.py", pool]
    with closing(ProcessTree(command, tmp_path / "log", env, cwd=tmp_path)):
        assert log.wait(1, timeout=90) == ["set in the child"]


@pytest.mark.slow
def test_embedded_beat_knows_the_tasks_that_it_imports_for_the_tenant_function(tmp_path):
    """Beat may be spawned before the pool has set FORKED_BY_MULTIPROCESSING, which would bind them to its app."""
    source = """
from celery import Celery
from celery_strategies import setup

app = Celery("proj", broker="memory://")
app.conf.include = ["proj"]
setup(app, tenant=lambda job: job.argument("customer"))
@app.task
def report(customer): ...
"""
    (tmp_path / "proj.py").write_text(source)
    publish = """
import pickle
from celery import signals
app = pickle.load(open("app.pickle", "rb"))
app.set_current()
assert "proj.report" not in app.tasks
signals.before_task_publish.connect(lambda headers, **_: print(headers["fair_key"]), weak=False)
app.send_task("proj.report", ["acme"])
"""
    env = {**os.environ, "PYTHONPATH": PYTHONPATH}
    for code in (DUMP, publish):
        output = subprocess.check_output(
            [sys.executable, "-c", code], cwd=tmp_path, env=env, text=True
        )
    assert output == "acme\n"
