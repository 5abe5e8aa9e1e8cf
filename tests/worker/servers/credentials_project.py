"""A project whose credential provider depends on the app, as one that signs IAM tokens does."""

from __future__ import annotations

import os
import threading
import time
from pathlib import Path

import redis
from celery import current_app

from tests.support.project import app, write
from tests.support.waiting import wait_until

provider_lock = threading.Lock()
provider_waits: list[bool] = []


class TokenProvider(redis.CredentialProvider):
    def get_credentials(self):
        token = Path(current_app.conf.token_file)
        if token.with_name(f"hang-{os.getpid()}").exists():
            write("hanging")
            time.sleep(100)
        if provider_lock.locked():
            provider_waits.append(True)
        with provider_lock:
            return "worker", token.read_text()


@app.task(name="hold_provider_lock")
def hold_provider_lock():
    """Make the provider wait, as a log handler or an HTTP client that it shares with tasks would."""
    with provider_lock:
        write("locked")
        wait_until(lambda: provider_waits, "the provider waits for the lock")
    write("unlocked")


@app.task(name="compute", acks_late=True)
def compute():
    """Keep a green pool's event loop from running."""
    write("started")
    deadline = time.monotonic() + 100
    while time.monotonic() < deadline:
        pass
