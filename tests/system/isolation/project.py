"""Tasks whose callers choose the tenant's name, the arguments, the cost, and how the job ends."""

from __future__ import annotations

import os
import signal
from pathlib import Path

from celery_strategies import limit, setup
from tests.support.project import app, write

setup(app)


@app.task(name="serve", acks_late=True, reject_on_worker_lost=True)
@limit(rate="6000/m", burst=4000, cost=lambda label, cost=1, **_: cost)
def serve(label, cost=1, error=None, crashes=False, needs=None):
    if crashes:
        os.kill(os.getpid(), signal.SIGKILL)
    if error:
        raise ValueError(error)
    if needs:
        Path(needs).read_text()
    write(label)
