"""A project whose credential provider depends on the app, as one that signs IAM tokens does."""

from __future__ import annotations

import os
import time
from pathlib import Path

import redis
from celery import current_app

from tests.support.project import app, write


class TokenProvider(redis.CredentialProvider):
    def get_credentials(self):
        token = Path(current_app.conf.token_file)
        if token.with_name(f"hang-{os.getpid()}").exists():
            write("hanging")
            time.sleep(100)
        return "worker", token.read_text()


@app.task(name="compute", acks_late=True)
def compute():
    """Keep a green pool's event loop from running."""
    write("started")
    deadline = time.monotonic() + 100
    while time.monotonic() < deadline:
        pass
