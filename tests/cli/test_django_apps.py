"""A command sets up Django's apps, since one of them may call ``setup()``. It does not import their tasks."""

from __future__ import annotations

import json
import os
import subprocess
import sys

import pytest

from tests.support.worker import PYTHONPATH

pytestmark = pytest.mark.slow

FILES = {
    "settings.py": """
import os
INSTALLED_APPS = ["shop.apps.ShopConfig"]
CELERY_BROKER_URL = os.environ["BROKER"]
CELERY_STRATEGIES_MAX_BACKLOG = 100  # Valid only with fair share.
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
        setup(app)
""",
    "shop/tasks.py": "open('imported', 'w').close()",
}


@pytest.fixture
def run(redis, tmp_path):
    """Run a command in a Django project, and return the JSON that it prints."""
    (tmp_path / "shop").mkdir()
    for name, text in FILES.items():
        (tmp_path / name).write_text(text)
    env = {"PYTHONPATH": PYTHONPATH, "DJANGO_SETTINGS_MODULE": "settings", "BROKER": redis.url}

    def run(command):
        line = [sys.executable, "-m", "celery", "-A", "proj", "strategies", command, "--json"]
        return json.loads(subprocess.check_output(line, cwd=tmp_path, env=os.environ | env))

    return run


def test_doctor_sees_the_settings_of_an_app_config(run):
    assert "settings" not in [finding["check"] for finding in run("doctor")]


def test_a_command_that_needs_no_tasks_does_not_import_them(run, tmp_path):
    assert list(run("status")["queues"]) == ["celery"]
    assert not (tmp_path / "imported").exists()
