"""Tasks for ``test_rollback.py``."""

from __future__ import annotations

from celery_strategies import checkpoint, last_checkpoint
from tests.support.project import app, write
from tests.system.faults.project import wait_for_gate


@app.task(name="long", resumable=True, acks_late=True, reject_on_worker_lost=True)
def long():
    """Save a state, and another once the test sets the key "gate". If the job resumes, only log its state."""
    if state := last_checkpoint():
        write(f"resumes {state}")
        return
    checkpoint("before the gate")
    write("waits")
    wait_for_gate()
    checkpoint("after the gate")
    write("has not yielded")
