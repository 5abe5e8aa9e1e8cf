"""Summarize a task message from its headers. The body is never deserialized."""

from __future__ import annotations

from contextlib import suppress
from typing import NamedTuple

from celery.utils.time import maybe_iso8601

from celery_strategies.broker.models import Envelope
from celery_strategies.publishing.sender import SENT_AT_HEADER


class MessageSummary(NamedTuple):
    """The metadata of a task message. Times are Unix timestamps in seconds."""

    task: str
    task_id: str | None
    #: ``argsrepr`` and ``kwargsrepr``, which a producer can redact.
    arguments: str | None
    eta: float | None
    sent_at: float | None


def summarize_message(envelope: Envelope) -> MessageSummary:
    """Extract the metadata of a message, tolerating missing and malformed fields."""
    headers, properties = (
        section if isinstance(section, dict) else {}
        for section in (envelope.get("headers"), envelope.get("properties"))
    )
    # Task protocol 1 has the id only in the properties, and the task name only in the body.
    task_id = headers.get("id") or properties.get("correlation_id")
    arguments = [str(headers[name]) for name in ("argsrepr", "kwargsrepr") if headers.get(name)]
    eta = sent_at = None
    with suppress(TypeError, ValueError):
        eta = maybe_iso8601(headers.get("eta"))
    with suppress(KeyError, TypeError, ValueError):
        sent_at = float(headers[SENT_AT_HEADER])
    return MessageSummary(
        task=str(headers.get("task") or "(unknown task)"),
        task_id=str(task_id) if task_id else None,
        arguments=" ".join(arguments) or None,
        eta=eta.timestamp() if eta else None,
        sent_at=sent_at,
    )
