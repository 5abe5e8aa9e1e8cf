"""The test project with Sentry, which reads ``SENTRY_DSN``. ``SENTRY_INIT`` may name a signal that sets it up."""

from __future__ import annotations

import asyncio
import os
from typing import Any

import sentry_sdk
from celery import signals
from sentry_sdk.integrations.celery import CeleryIntegration

from celery_strategies import checkpoint, last_checkpoint
from tests.support.project import app

spans: list[Any] = []


def init(**_: object) -> None:
    # Importing all other integrations would only slow down the start.
    sentry_sdk.init(
        integrations=[CeleryIntegration()], auto_enabling_integrations=False, traces_sample_rate=1
    )


if signal := os.environ.get("SENTRY_INIT"):
    getattr(signals, signal).connect(init)
else:
    init()


def fail(name: str) -> None:
    sentry_sdk.set_tag("job", name)
    # The error is queued behind this message, so it is still unsent when the job ends.
    sentry_sdk.capture_message("started")
    raise ValueError(name)


@app.task(name="fail_sync")
def fail_sync(name: str) -> None:
    fail(name)


@app.task(name="fail_async")
async def fail_async(name: str) -> None:
    await asyncio.sleep(0)
    fail(name)


@app.task(name="long", resumable=True, time_slice=0, ignore_result=False)
def long() -> list[str]:
    """Yield once, and return the statuses of the traces that have ended by then."""
    if last_checkpoint() is None:
        app.send_task("add", (1, 2))
        checkpoint("halfway")
    return [span.status for span in spans]


@signals.task_postrun.connect
def keep_trace(**_: object) -> None:
    spans.append(sentry_sdk.get_current_span())
