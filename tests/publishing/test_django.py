"""In a Django project, as docs/how-to/django.md has it."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from typing import Any

from tests.publishing.conftest import Broker
from tests.support.worker import ROOT


def run_django(code: str, **settings: Any) -> subprocess.CompletedProcess[str]:
    """Run Python in a process of the project, with more settings."""
    environment = {
        **os.environ,
        "DJANGO_SETTINGS_MODULE": "tests.publishing.django_project",
        "TEST_SETTINGS": json.dumps(settings),
    }
    command = [sys.executable, "-c", f"import django; django.setup(); {code}"]
    return subprocess.run(
        command, env=environment, cwd=ROOT, capture_output=True, text=True, check=False, timeout=60
    )


def test_manage_py_check_finds_each_wrong_setting() -> None:
    check = "from django.core.management import call_command; call_command('check')"
    assert run_django(check).stdout == "System check identified no issues (0 silenced).\n"

    wrong = {"POOL": "thread", "RANK": {"alerts": 1}, "GROUP_KEY": "nowhere.group_of"}
    told = run_django(check, **{f"CELERY_STRATEGIES_{name}": wrong[name] for name in wrong})
    assert told.returncode == 1
    for problem in (
        "CELERY_STRATEGIES_POOL = 'thread': must be one of prefork, threads",
        "CELERY_STRATEGIES_RANK is not a setting; did you mean CELERY_STRATEGIES_RANKS?",
        "CELERY_STRATEGIES_GROUP_KEY = 'nowhere.group_of': cannot be imported: ModuleNotFoundErr",
    ):
        assert told.stderr.count(problem) == 1


def test_jobs_of_a_request_have_its_tenant_also_those_that_wait_for_the_commit(
    broker: Broker,
) -> None:
    order = "from django.test import Client; Client().get('/', headers={'X-Customer': 'acme'})"
    told = run_django(order, CELERY_BROKER_URL=broker.url)
    assert told.returncode == 0, told.stderr
    assert [(message.args, message.tenant) for message in broker.queued()] == [
        ([2], ("acme", None)),
        ([1], ("acme", None)),
    ]


def test_celery_closes_pooled_database_connections_before_our_worker_forks() -> None:
    # Else all child processes share them, and get the answers of each other's queries.
    start = """
from types import SimpleNamespace
from celery import concurrency, current_app
from celery.fixups.django import DjangoWorkerFixup
from django.db import connection

connection.close_pool = lambda: print("closed")
support = DjangoWorkerFixup(current_app)
support.worker = SimpleNamespace(pool_cls=concurrency.get_implementation("strategies"))
support.close_database()
"""
    database = {"ENGINE": "django.db.backends.sqlite3", "NAME": "", "OPTIONS": {"pool": True}}
    assert run_django(start, DATABASES={"default": database}).stdout == "closed\n"


def test_async_tasks_get_a_new_database_connection_if_theirs_is_broken() -> None:
    restart = """
import asyncio
from asgiref.sync import sync_to_async
from celery import shared_task
from celery.signals import task_prerun
from django.db import connection

@shared_task
async def count(): ...

def lose():
    connection.ensure_connection()
    connection.errors_occurred, connection.is_usable = True, lambda: False
    connection.close = lambda: print("closed")

async def run():
    await sync_to_async(lose)()
    task_prerun.send(count, task=count)
    await sync_to_async(print)("next query")

asyncio.run(run())
"""
    assert run_django(restart).stdout == "closed\nnext query\n"


def test_manage_py_check_says_if_it_finds_no_app() -> None:
    forget = "import celery._state as state; state._tls.current_app = state.default_app = None"
    check = "from django.core.management import call_command; call_command('check')"
    assert "Your Celery app is not loaded" in run_django(f"{forget}; {check}").stderr
