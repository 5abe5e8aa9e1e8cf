"""A project that uses what behaves differently with ``-P strategies``."""

from __future__ import annotations

from celery.worker import strategy

from tests.support.project import app, write


def custom_strategy(task, app, consumer):
    consumer.timer.call_repeatedly(60, print)  # As celery-batches does. A slot has no such timer.
    return strategy.default(task, app, consumer)


@app.task(name="special", Strategy=f"{__name__}:custom_strategy")
def special(name):
    write(name)
