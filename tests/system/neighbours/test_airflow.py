"""Airflow with its Celery executor. Its only change is the setting ``[celery] pool = strategies``."""

from __future__ import annotations

import json
import os
import secrets
import socket
import subprocess
import sys

from tests.support.redis_server import free_port
from tests.support.waiting import wait_for_exit, wait_until
from tests.support.worker import STARTUP_TIMEOUT

DAG = """
import os
from datetime import datetime
from pathlib import Path

from airflow.sdk import dag, task


@dag(schedule="@once", start_date=datetime(2020, 1, 1), is_paused_upon_creation=False)
def answer():
    @task
    def multiply(x, y):
        return x * y

    @task
    def save(product):
        Path(os.environ["AIRFLOW_HOME"], "product").write_text(repr(product))

    save(multiply(6, 7))


answer()
"""


def is_listening(port):
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0


def get_final_states(env):
    """Return the states of the DAG's finished runs."""
    # Not from Airflow's database, whose tables change between releases.
    command = [sys.executable, "-m", "airflow", "dags", "list-runs", "answer", "--output", "json"]
    output = subprocess.check_output(command, env=env, text=True)
    runs = json.loads(output.splitlines()[-1])  # Log lines may come first.
    return [run["state"] for run in runs if run["state"] in ("success", "failed")]


def test_the_scheduler_runs_a_dag_on_our_worker(app, redis, start_program, tmp_path):
    (tmp_path / "dags").mkdir()
    (tmp_path / "dags" / "answer.py").write_text(DAG)
    port = free_port()
    env = {
        **os.environ,
        "AIRFLOW_HOME": str(tmp_path),
        "AIRFLOW__API__BASE_URL": f"http://127.0.0.1:{port}",
        "AIRFLOW__API_AUTH__JWT_SECRET": secrets.token_hex(64),
        "AIRFLOW__CELERY__BROKER_URL": redis.url,
        "AIRFLOW__CELERY__POOL": "strategies",
        "AIRFLOW__CELERY__RESULT_BACKEND": redis.url,
        "AIRFLOW__CORE__EXECUTOR": "CeleryExecutor",
        "AIRFLOW__CORE__LOAD_EXAMPLES": "false",
        # On a busy machine, the API server's first answer and the import of the DAG exceed the defaults.
        "AIRFLOW__CORE__DAGBAG_IMPORT_TIMEOUT": "300",
        "AIRFLOW__WORKERS__EXECUTION_API_TIMEOUT": "300",
    }

    def airflow(line):
        return start_program("airflow", *line.split(), env=env)

    assert wait_for_exit(airflow("db migrate"), STARTUP_TIMEOUT) == 0
    # Tasks report their state and their result to this server.
    airflow(f"api-server --apps execution --host 127.0.0.1 --port {port}")
    worker = airflow("celery worker --concurrency 1 --skip-serve-logs --without-mingle")
    assert wait_for_exit(airflow("dags reserialize"), STARTUP_TIMEOUT) == 0
    wait_until(lambda: is_listening(port), "the API server listens", STARTUP_TIMEOUT)
    airflow("scheduler --skip-serve-logs")

    states = wait_until(lambda: get_final_states(env), "the DAG has run", STARTUP_TIMEOUT, 1)
    assert states == ["success"]
    assert (tmp_path / "product").read_text() == "42"

    [stats] = app.control.inspect(timeout=20, limit=1).stats().values()
    assert stats["pool"]["implementation"].startswith("celery_strategies.")
    assert stats["total"] == {"execute_workload": 2}
    worker.terminate()
    assert wait_for_exit(worker) == 0
