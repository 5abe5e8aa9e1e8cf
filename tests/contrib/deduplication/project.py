"""Unique and debounced tasks. Producers register them too."""

from __future__ import annotations

import asyncio
import os
import signal
import time
from pathlib import Path

import redis

from celery_strategies import debounce, unique
from tests.support import project
from tests.support.waiting import sleep


def register_tasks(app, log_url):  # noqa: C901  # Each nested task counts as a branch.
    client = redis.Redis.from_url(log_url)

    def task(name, **options):
        return app.task(name=name, shared=False, lazy=False, ignore_result=False, **options)

    def write(entry):
        return client.rpush(project.LOG, entry)

    def wait_for_gate():
        while not Path("gate").exists():
            time.sleep(0.01)

    @task("until_start")
    @unique()
    def until_start(name):
        write(name)
        sleep(60)

    @task("until_end", bind=True)
    @unique(until="end")
    def until_end(self, ending):
        write(f"{ending} {self.request.retries}")
        if ending == "retry" and not self.request.retries:
            raise self.retry(countdown=0.1)
        wait_for_gate()
        if ending == "kill":
            os.kill(os.getpid(), signal.SIGKILL)
        if ending == "fail":
            raise ValueError
        time.sleep(60 if ending in ("time limit", "terminate") else 0)

    @task("step")
    @unique()
    async def step(*_):
        return write("step")

    @task("draft")
    @debounce(2, key=lambda text: 1)
    async def draft(text):
        write(text)
        await asyncio.to_thread(wait_for_gate)
        write(f"{text} done")
        return text

    @task("edit")
    @debounce(2, key=lambda text: 1)
    def edit(text):
        write(text)
        sleep(60)
        return text

    @task("bounded")
    @debounce(1, max_wait=1.5, key=lambda text: 1)
    def bounded(text):
        return write(text)

    @task("save", bind=True)
    @debounce(0.1, key=lambda text: 1)
    def save(self, text):
        write(f"{text} {self.request.retries}")
        if text == "old" and not self.request.retries:
            raise self.retry(countdown=3600)
        if text == "invalid":
            raise ValueError


if "TEST_PROJECT" in os.environ:
    app = project.app
    register_tasks(app, app.conf.result_backend)
