"""A task that cannot run on one worker. The hold-off is long enough for the other worker even on a busy machine."""

from __future__ import annotations

from celery.exceptions import Reject

from celery_strategies.consumer import slot
from tests.support.project import app, write

slot.HOLD_OFF_TIME = 10


@app.task(name="picky", bind=True, acks_late=True)
def picky(task, ending):
    """Log the worker's name, and hand the job back on the first attempt."""
    write(task.request.hostname)
    if ending == "retry" and not task.request.retries:
        raise task.retry(countdown=0)
    if ending == "reject" and not task.request.delivery_info["redelivered"]:
        raise Reject(requeue=True)
