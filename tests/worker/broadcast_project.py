"""A project with both kinds of broadcast queue: one with a name for each worker, and one with a shared name."""

from __future__ import annotations

import os

import redis
from kombu import Exchange, Queue
from kombu.common import Broadcast

from tests.support import project


def ignore_messages(*_, **__):
    return lambda *_: None


def configure(app, log_url):
    client = redis.Redis.from_url(log_url)
    app.conf.task_queues = (
        Queue("jobs"),
        Broadcast("unique"),
        Queue("shared", Exchange("shared", type="fanout")),
    )

    @app.task(name="announce", shared=False, bind=True)
    def announce(self, name):
        client.rpush(project.LOG, f"{name} on {self.request.hostname}")

    @app.task(name="batched", shared=False, Strategy=f"{__name__}:ignore_messages")
    def batched():
        """Stand for a task of celery-batches."""


if "TEST_PROJECT" in os.environ:
    app = project.app
    configure(app, app.conf.result_backend)
