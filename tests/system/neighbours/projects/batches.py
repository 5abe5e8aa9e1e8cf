"""The test project with a task of celery-batches."""

from __future__ import annotations

from celery_batches import Batches, SimpleRequest

from tests.support.project import app, write


@app.task(name="batched", base=Batches, flush_every=5, flush_interval=1)
def batched(requests: list[SimpleRequest]) -> None:
    for request in requests:
        write(request.args[0])
