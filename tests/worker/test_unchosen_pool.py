"""A worker for which nobody has chosen a pool refuses ordered jobs, however it is started."""

from __future__ import annotations

import sys
from contextlib import ExitStack

import pytest

from tests.support.processes import ProcessTree
from tests.support.waiting import wait_until
from tests.support.worker import STARTUP_TIMEOUT, project_environment, save_coverage

pytestmark = pytest.mark.slow

PROJECT = """
from celery import Celery, signals
from kombu import Queue
from kombu.common import Broadcast

import celery_strategies

app = Celery("proj", broker={url!r})
LEDGER = dict(strategies_single_active_consumer=["ledger"], task_default_queue="ledger")
{code}

@signals.worker_ready.connect
def say_ready(**_):
    print("is ready", flush=True)
"""
LEDGER = "app.conf.update(LEDGER)"
GROUPS = "app.conf.strategies_group_mode = 'fifo'"
LEDGER_FROM_SIGNAL = """
app.conf.strategies_single_active_consumer = ["ledger"]
@signals.celeryd_after_setup.connect
def add(**_): app.amqp.queues.select_add("ledger")
"""
OPTIONS = "-n one@test -c 1 --without-mingle --without-gossip"
WORKER = f"-m celery -A proj worker {OPTIONS}"
REFUSAL = "the order of queue ledger needs `celery worker -P strategies`"


def run_python(code):
    return ["-c", f"from proj import app\n{code}"]


def embed(options=""):
    return run_python(f"app.Worker(concurrency=1, without_mingle=True, {options}).start()")


def embed_for_tests(options=""):
    return run_python(
        "import time\n"
        "from celery.contrib.testing.worker import start_worker\n"
        f"with start_worker(app, perform_ping_check=False, {options}):\n"
        "    print('is ready', flush=True)\n"
        "    time.sleep(600)"
    )


def embed_in_command(options=""):
    """The app's own program has an option of the same name as Celery's."""
    return run_python(
        "import click\n"
        "@click.command()\n"
        "@click.option('--pool', default='small')\n"
        f"def main(pool): app.Worker(concurrency=1, without_mingle=True, {options}).start()\n"
        "main([])"
    )


@pytest.fixture
def start(redis, tmp_path):
    """Start a program, and return its exit code or None once a worker is ready, and its output."""

    def start(code, arguments, **env):
        (tmp_path / "proj.py").write_text(PROJECT.format(url=redis.url, code=code))
        log = tmp_path / "log"
        command = [sys.executable, *(arguments.split() if type(arguments) is str else arguments)]
        tree = ProcessTree(command, log, project_environment(redis.url, {}) | env, cwd=tmp_path)
        stack.callback(tree.close)
        stack.callback(save_coverage, tree.find_pids)
        wait_until(
            lambda: tree.process.poll() is not None or "is ready" in log.read_text(),
            "the worker is ready or has exited",
            STARTUP_TIMEOUT,
        )
        output = log.read_text()
        return None if "is ready" in output else tree.process.poll(), output

    with ExitStack() as stack:
        yield start


@pytest.mark.parametrize(
    "arguments",
    [
        WORKER,
        run_python(f"app.worker_main(['worker', *{OPTIONS.split()}])"),
        embed(),
        embed_for_tests("pool=None"),
    ],
    ids=["command", "worker_main", "Worker", "start_worker"],
)
def test_an_ordered_queue_is_refused(start, arguments):
    code, output = start(LEDGER, arguments)
    assert code == 1
    assert f"strategies_single_active_consumer = ['ledger']: {REFUSAL}" in output
    assert "Traceback" not in output


@pytest.mark.parametrize(
    ("code", "message"),
    [
        (GROUPS, "strategies_group_mode = 'fifo': the order of queue celery needs"),
        (f"{LEDGER}; app.conf.strategies_silenced_checks = ['stock workers']", REFUSAL),
        (f"{LEDGER}; app.conf.strategies_pool = 'gevent'", "needs `celery worker -P gevent`"),
        (f"{LEDGER}; app.conf.IMAGE_WORKER_POOL = 'small'", REFUSAL),
        (LEDGER_FROM_SIGNAL, REFUSAL),
    ],
    ids=["groups", "silenced", "green", "another setting", "added by a signal"],
)
def test_the_refusal_says_why(start, code, message):
    exit_code, output = start(code, WORKER)
    assert (exit_code, output.count(message)) == (1, 1)


def test_a_node_of_celery_multi_is_refused(start, tmp_path):
    start(LEDGER, "-m celery -A proj multi start one --pidfile=one.pid --logfile=one.log")
    log = tmp_path / "one.log"
    wait_until(lambda: log.exists() and REFUSAL in log.read_text(), "it refuses", STARTUP_TIMEOUT)


@pytest.mark.parametrize(
    ("code", "arguments", "env"),
    [
        (LEDGER, f"{WORKER} -P prefork", {}),
        (GROUPS, f"{WORKER} --pool=solo", {}),
        (LEDGER, WORKER, {"CELERY_WORKER_POOL": "prefork"}),
        (f"{LEDGER}; app.conf.worker_pool = 'prefork'", WORKER, {}),
        (
            f"{LEDGER}; app.config_from_object(dict(CELERY_WORKER_POOL='solo'), namespace='CELERY')",
            WORKER,
            {},
        ),
        (LEDGER, embed("pool='prefork'"), {}),
        (LEDGER, embed("pool_cls='solo'"), {}),
        (LEDGER, embed_in_command("pool='solo'"), {}),
        (LEDGER, embed_for_tests(), {}),
    ],
    ids=[
        *("option", "groups", "environment", "setting", "namespace"),
        *("pool", "pool_cls", "another command", "start_worker"),
    ],
)
def test_a_stock_pool_that_was_chosen_starts(start, code, arguments, env):
    exit_code, output = start(code, arguments, **env)
    assert exit_code is None, output


@pytest.mark.parametrize(
    ("code", "queue"),
    [
        (LEDGER, "mail"),
        (f"{GROUPS}; app.conf.task_queues = [Broadcast('all')]", "all"),
    ],
    ids=["another queue", "broadcast"],
)
def test_a_worker_without_ordered_jobs_starts(start, code, queue):
    exit_code, output = start(code, f"{WORKER} -Q {queue}")
    assert exit_code is None, output


def test_the_queue_argument_of_rabbitmq_only_warns(start):
    exit_code, output = start(
        "celery_strategies.setup(app)\n"
        "app.conf.task_queues = [Queue('ledger', queue_arguments={'x-single-active-consumer': True})]",
        WORKER,
    )
    assert exit_code is None
    assert "this worker ignores the order of queue ledger" in output


def test_remote_control_cannot_add_an_ordered_queue(app, start, tmp_path):
    start(LEDGER, f"{WORKER} -Q mail")
    options = {"destination": ["one@test"], "reply": True, "timeout": STARTUP_TIMEOUT}
    for queue in ("ledger", "other"):
        app.control.add_consumer(queue, **options)
    wait_until(lambda: REFUSAL in (tmp_path / "log").read_text(), "the worker refuses")

    def get_queues():
        queues = app.control.inspect(["one@test"], timeout=STARTUP_TIMEOUT).active_queues()
        return {queue["name"] for queue in queues["one@test"]}

    # A stock worker replies before it adds a queue.
    wait_until(lambda: "other" in get_queues(), "the worker adds the second queue")
    assert get_queues() == {"mail", "other"}
