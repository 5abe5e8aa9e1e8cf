"""A project that uses what behaves differently with ``-P strategies``."""

from __future__ import annotations

from celery.worker import strategy

from tests.support.project import app, write


def custom_strategy(task, app, consumer):
    return strategy.default(task, app, consumer)


@app.task(name="special", Strategy=f"{__name__}:custom_strategy")
def special(name):
    write(name)
