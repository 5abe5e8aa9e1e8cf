"""Fixtures for the tests of the commands."""

from __future__ import annotations

import shlex
import subprocess
import sys
from collections.abc import Callable

import pytest
from celery import Celery

from tests.support.redis_server import RedisServer
from tests.support.worker import project_environment


@pytest.fixture
def run_cli(app: Celery, redis: RedisServer) -> Callable[..., str]:
    """Run ``celery strategies`` in a subprocess with closed stdin, and return its output."""

    def call(line: str) -> str:
        return subprocess.run(
            [
                *(sys.executable, "-m", "celery", "-A", "tests.support.project"),
                "strategies",
                *shlex.split(line),
            ],
            env=project_environment(redis.url, app.conf.changes),
            stdin=subprocess.DEVNULL,
            capture_output=True,
            check=True,
            text=True,
        ).stdout

    return call
