"""A stored message, and what this package adds to its envelope."""

from __future__ import annotations

import json
from collections.abc import Mapping
from contextlib import suppress
from datetime import UTC, datetime
from typing import Any, NamedTuple

from kombu.utils import json as kombu_json

from celery_strategies.broker.constants import (
    CHECKPOINT_PROPERTY,
    DUE_AT_PROPERTY,
    OPERATOR_RETRIES_PROPERTY,
    SEQUENCE_HEADER,
)

#: A decoded Kombu message: ``body``, ``headers``, ``properties``, ``content-type``, ``content-encoding``.
type Envelope = dict[str, Any]

_DECODER = json.JSONDecoder()


class MessageFilter(NamedTuple):
    """What a message needs so that a search may select its job. See ``lua/jobs/_filters.lua``."""

    #: Parts of the task's name, which may include the quotes around it.
    task_parts: tuple[str, ...] = ()
    #: Parts of the arguments or of that name, in lowercase.
    words: tuple[str, ...] = ()
    #: Whether the job must have an ETA or a unique key.
    needs_eta: bool = False

    def encode(self) -> str:
        """Return the filter as JSON, or an empty string if every message passes."""
        return json.dumps(self._asdict()) if any(self) else ""


ANY_MESSAGE = MessageFilter()


def decode_envelope(raw_message: bytes) -> Any:
    """Decode a stored message as Kombu does, which restores UUIDs, dates and other typed values in its headers.

    Raises:
        Exception: ValueError for invalid JSON, or whatever the decoder of a typed value raises.
    """
    text = raw_message.decode(errors="surrogatepass")
    if '"__type__"' in text:  # Kombu's decoder takes twice as long, and few messages need it.
        return kombu_json.loads(raw_message)
    if text[:1] == "{":  # json.loads() would also search for whitespace at both ends.
        envelope, end = _DECODER.raw_decode(text)
        if end == len(text):
            return envelope
    return json.loads(text)


#: The message property with the Unix time at which a job first raised ``Backoff``, since it last made progress.
BACKOFF_SINCE_PROPERTY = "backoff_since"


def encode_properties(envelope: Envelope, **changes: object) -> str:
    """Return the ``properties`` for a job's record: those that its envelope has, with *changes*."""
    names = (CHECKPOINT_PROPERTY, DUE_AT_PROPERTY, BACKOFF_SINCE_PROPERTY)
    current = {name: value for name, value in envelope["properties"].items() if name in names}
    return json.dumps(current | changes, default=str)


def with_sequence_header(
    headers: Mapping[str, Any] | None, sequence_id: str | None
) -> dict[str, Any]:
    """Return a copy of *headers* with the sequence header set to *sequence_id*.

    None removes the header, because a retry would otherwise inherit the previous value.
    """
    others = {name: value for name, value in (headers or {}).items() if name != SEQUENCE_HEADER}
    return {**others, SEQUENCE_HEADER: sequence_id} if sequence_id else others


def get_section(envelope: Envelope, name: str) -> dict[str, Any]:
    """Return an object in a message, such as its ``headers``. It is empty if the message is malformed."""
    return section if isinstance(section := envelope.get(name), dict) else {}


def count_retries(envelope: Envelope) -> int:
    """Return how often Celery and operators have retried a message."""
    by_operators = get_count(get_section(envelope, "properties"), OPERATOR_RETRIES_PROPERTY)
    return get_count(get_section(envelope, "headers"), "retries") + by_operators


def get_count(fields: dict[str, Any], name: str) -> int:
    """Return an integer field, or 0 if it is absent or invalid."""
    return value if isinstance(value := fields.get(name), int) else 0


def parse_timestamp(value: Any) -> float | None:
    """Return a Unix time with the precision of the scripts' clock, or None if it is absent or invalid."""
    if value is not None:
        with suppress(TypeError, ValueError, OverflowError):
            return int(1000 * float(value)) / 1000
    return None


def parse_time(value: Any) -> float | None:
    """Convert an ISO 8601 header, by default in UTC, to a Unix time. Return None if it is absent or invalid."""
    if value:
        with suppress(AttributeError, TypeError, ValueError, OverflowError):
            if not isinstance(value, datetime):
                value = datetime.fromisoformat(value)
            return parse_timestamp(value.replace(tzinfo=value.tzinfo or UTC).timestamp())
    return None
