"""Nothing of the cluster's code runs on a single server."""

from __future__ import annotations

import subprocess
import sys

from tests.support.worker import STARTUP_TIMEOUT

FIND = "[name for name in sys.modules if name.startswith('celery_strategies.contrib.cluster')]"
PROJECT = f"""
import sys
from celery.worker.control import inspect_command
from tests.support.project import app, write

@app.task(name="look")
def look():
    write(str({FIND}))

@inspect_command()
def modules(state):
    return {FIND}
"""


def test_a_worker_on_a_single_server_does_not_import_it(app, start_worker, tmp_path, log):
    (tmp_path / "looking.py").write_text(PROJECT)
    worker = start_worker("jobs", project="looking")

    def ask(command, **arguments):
        options = {"reply": True, "limit": 1, "timeout": STARTUP_TIMEOUT}
        return app.control.broadcast(command, arguments, **options)[0][worker.name]

    assert "ok" in ask("revoke", task_id="id")
    assert "ok" in ask("set_limit", queue="jobs", to=1)
    assert "ok" in ask("add_consumer", queue="other")
    app.send_task("look", queue="jobs")
    assert log.wait(1) == ["[]"]
    assert ask("modules") == []


def test_a_producer_and_a_client_on_a_single_server_do_not_import_it(redis):
    code = f"""
import sys
from celery import Celery
import celery_strategies
from celery_strategies.admin.diagnosis.doctor import run_checks

app = Celery(broker={redis.url!r})
celery_strategies.setup(app)
app.send_task("work")
with app.connection_for_write() as connection:
    assert connection.default_channel.queue_declare("celery").message_count == 1
app.control.revoke("id")

client = celery_strategies.Client(app)
assert client.get_snapshot().queues["celery"].counts.backlog == 1
client.set_limit(queue="celery", to=1)
client.pause(queue="celery")
run_checks(app)
assert app.control.purge() == 1
print({FIND})
"""
    output = subprocess.check_output([sys.executable, "-c", code], timeout=STARTUP_TIMEOUT)
    assert output == b"[]\n"
