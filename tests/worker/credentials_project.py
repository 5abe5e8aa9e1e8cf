"""A project whose credential provider depends on the app, as one that signs IAM tokens does."""

from __future__ import annotations

from pathlib import Path

import redis
from celery import current_app

from tests.support.project import app  # noqa: F401


class TokenProvider(redis.CredentialProvider):
    def get_credentials(self):
        return "worker", Path(current_app.conf.token_file).read_text()
