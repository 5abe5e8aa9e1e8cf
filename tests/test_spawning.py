"""Any callable in the settings reaches a spawned process, and sees the state of that process."""

from __future__ import annotations

import copy
import pickle
import subprocess
import sys
import threading

import pytest
from celery import Celery

from celery_strategies import ImproperlyConfigured, setup
from tests.support.worker import MACOS, project_environment

#: The tenant function of each case returns the value of ``state``, which only the new process sets.
MODULE = """
import contextvars, functools, threading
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
