"""A serializer that signs message bodies, like Celery's ``auth`` but without certificates."""

from __future__ import annotations

import hmac
import json

from kombu.serialization import register
from kombu.utils.encoding import bytes_to_str

CONTENT_TYPE = "application/x-signed"
#: The settings of an app that accepts only signed messages.
SETTINGS = {
    "task_serializer": "signed",
    "accept_content": ["signed"],
    "result_accept_content": ["json"],
}


def sign(value: object) -> str:
    """Return a value as JSON, preceded by its signature."""
    text = json.dumps(value)
    return f"{hmac.new(b'secret', text.encode(), 'sha256').hexdigest()} {text}"


def verify(body: str | bytes) -> object:
    """Return the value in a result of :func:`sign`. Raise ValueError if the signature is wrong."""
    text = bytes_to_str(body)
    value = json.loads(text.partition(" ")[2])
    if not hmac.compare_digest(text, sign(value)):
        raise ValueError("wrong signature")
    return value


register("signed", sign, verify, CONTENT_TYPE, "utf-8")
