"""A project whose worker receives SIGQUIT while it publishes a heartbeat event, once the file ``quit`` exists."""

from __future__ import annotations

import asyncio
import signal
from pathlib import Path

from kombu import Producer

from tests.support.project import app, write

publish = Producer.publish


def quit_and_publish(producer, body, **options):
    if options.get("routing_key") == "worker.heartbeat" and Path("quit").exists():
        Path("quit").unlink()
        signal.raise_signal(signal.SIGQUIT)
    return publish(producer, body, **options)


Producer.publish = quit_and_publish  # type: ignore[method-assign,assignment]


@app.task(name="wait", acks_late=True)
async def wait():
    write("started")
    await asyncio.sleep(600)
