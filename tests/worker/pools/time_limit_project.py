"""A task that meets its hard time limit, and everything that hears of it."""

from __future__ import annotations

import time

from celery import signals
from celery.backends.redis import RedisBackend

from tests.support.project import app, write


@signals.task_failure.connect
def note_failure(task_id, **_):
    write(f"signal {task_id}")


def note_count(backend, request, *args, **options):
    """Celery 5.7 ignores a repeated count, but earlier versions do not."""
    write(f"count {request.id}")
    return count(backend, request, *args, **options)


count, RedisBackend.on_chord_part_return = RedisBackend.on_chord_part_return, note_count


@app.task(name="errback")
def errback(request, error, traceback, name):
    write(name)


@app.task(name="hang", time_limit=1, ignore_result=False)
def hang(*_):
    time.sleep(60)
