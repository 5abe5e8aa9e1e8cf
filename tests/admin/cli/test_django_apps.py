"""A command sets up Django's apps, since one of them may call ``setup()``, unless it needs only Redis."""

from __future__ import annotations

import json
import os
import subprocess
import sys

import pytest

from celery_strategies.admin import cli
from tests.support.worker import PYTHONPATH

pytestmark = pytest.mark.slow

FILES = {
    "settings.py": """
import os
INSTALLED_APPS = ["shop.apps.ShopConfig"]
CELERY_BROKER_URL = os.environ["BROKER"]
CELERY_STRATEGIES_MAX_BACKLOG = 2  # Valid only with fair share.
""",
    "proj.py": """
from celery import Celery
app = Celery("proj")
app.config_from_object("django.conf:settings", namespace="CELERY")
app.autodiscover_tasks()
""",
    "shop/__init__.py": "",
    "shop/apps.py": """
from django.apps import AppConfig
from celery_strategies import setup

class ShopConfig(AppConfig):
    name = "shop"

    def ready(self):
        from proj import app
        print("Not JSON")
        open("ready", "w").close()
        setup(app)
""",
    "shop/tasks.py": "open('imported', 'w').close()",
}


@pytest.fixture
def run(redis, tmp_path):
    """Run a command in a Django project, and return what it prints."""
    (tmp_path / "shop").mkdir()
    for name, text in FILES.items():
        (tmp_path / name).write_text(text)
    env = {"PYTHONPATH": PYTHONPATH, "DJANGO_SETTINGS_MODULE": "settings", "BROKER": redis.url}

    def run(command):
        line = [sys.executable, "-m", "celery", "-A", "proj", "strategies", *command.split()]
        return subprocess.check_output(line, cwd=tmp_path, env=os.environ | env, text=True)

    return run


def test_doctor_sees_the_settings_of_an_app_config(run):
    assert "settings" not in [finding["check"] for finding in json.loads(run("doctor --json"))]


def test_a_command_that_needs_no_tasks_does_not_import_them(run, tmp_path):
    assert json.loads(run("jobs list --json"))["jobs"] == []
    assert (tmp_path / "ready").exists()
    assert not (tmp_path / "imported").exists()


def test_a_command_that_needs_only_redis_loads_no_app(run, make_worker, send, tmp_path):
    worker = make_worker(strategies_fair_share=True, strategies_lease=600)
    send("a b", tenant="acme")
    worker.run_sidecar()
    assert "backlog full in jobs (2 jobs)" in run("tenants")
    for command in (
        *("status", "tasks", "limits", "audit-log", "retention", "repair"),
        *("pause --tenant acme", "pause --task work", "resume --task work", "resume --queue jobs"),
        *("set-weight --queue jobs --tenant acme --to 2", "set-limit --queue jobs --to 2"),
    ):
        run(command)
        assert not (tmp_path / "ready").exists(), command


@pytest.mark.parametrize("name", ["exporter", "remove-data"])
def test_the_other_commands_that_need_only_redis_load_no_app(command, monkeypatch, name):
    monkeypatch.setattr(cli, "load_django_apps", pytest.fail)
    command(f"{name} --no-such-option", exit_code=2)
