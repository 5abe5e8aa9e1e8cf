"""A project with both kinds of broadcast queue: one with a name for each worker, and one with a shared name."""

from __future__ import annotations

from kombu import Exchange, Queue
from kombu.common import Broadcast

from tests.support.project import app, write

app.conf.task_queues = (
    Queue("jobs"),
    Broadcast("unique"),
    Queue("shared", Exchange("shared", type="fanout")),
)


@app.task(name="announce", bind=True)
def announce(self, name):
    write(f"{name} on {self.request.hostname}")


def ignore_messages(*_, **__):
    return lambda *_: None


@app.task(name="batched", Strategy=f"{__name__}:ignore_messages")
def batched():
    """Stand for a task of celery-batches."""
