"""The commands take the options that an app adds to all of Celery's commands, such as pyramid-celery's ``--ini``."""

from __future__ import annotations

import json
import os
import subprocess
import sys

import pytest

from tests.support.worker import PYTHONPATH

PROJECT = """
import click
from celery import Celery, signals

app = Celery("proj")
app.user_options["preload"].add(click.Option(["--url"]))

@signals.user_preload_options.connect
def configure(options, **_):
    print("configured", file=__import__("sys").stderr)
    app.conf.update(broker_url=options["url"], task_default_queue="orders")
"""


@pytest.mark.slow
def test_an_option_of_the_app_configures_it_once(redis, tmp_path):
    (tmp_path / "proj.py").write_text(PROJECT)
    line = [sys.executable, "-m", "celery", "-A", "proj", "strategies", "--url", redis.url]
    result = subprocess.run(
        [*line, "status", "--json"],
        cwd=tmp_path,
        env=os.environ | {"PYTHONPATH": PYTHONPATH},
        capture_output=True,
        text=True,
        check=False,
    )
    assert result.stderr == "configured\n"
    assert list(json.loads(result.stdout)["queues"]) == ["orders"]
