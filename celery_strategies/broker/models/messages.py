"""A stored message, and what this package adds to its envelope."""

from __future__ import annotations

import json
import re
from collections.abc import Mapping
from typing import Any, Literal, NamedTuple, TypeAlias, cast

from kombu.utils import json as kombu_json

from celery_strategies.broker.constants import SEQUENCE_HEADER, UNIQUE_FIELD

#: A decoded Kombu message: ``body``, ``headers``, ``properties``, ``content-type``, ``content-encoding``.
Envelope: TypeAlias = dict[str, Any]

_DECODER = json.JSONDecoder()


def decode_envelope(raw: bytes) -> Any:
    """Decode a stored message as Kombu does, which restores UUIDs, dates and other typed values in its headers.

    Raises:
        Exception: ValueError for invalid JSON, or whatever the decoder of a typed value raises.
    """
    text = raw.decode(errors="surrogatepass")
    if '"__type__"' in text:  # Kombu's decoder takes twice as long, and few messages need it.
        return kombu_json.loads(raw)
    if text[:1] == "{":  # json.loads() would also search for whitespace at both ends.
        envelope, end = _DECODER.raw_decode(text)
        if end == len(text):
            return envelope
    return json.loads(text)


#: Until when a job holds its key. A debounced job holds it until it starts, and later calls replace its message.
UniqueMode: TypeAlias = Literal["start", "end", "debounce"]


class UniqueClaim(NamedTuple):
    """The claim of a message to a unique key. See ``lua/unique/_unique.lua``."""

    #: A hexadecimal digest.
    key: str
    #: Tells this message from all others with the same key, and from its own retries.
    token: str
    mode: UniqueMode

    def encode(self) -> str:
        """Return the claim as it is in the envelope."""
        return " ".join(self)

    @classmethod
    def from_envelope(cls, envelope: Envelope) -> UniqueClaim | None:
        """Return the claim of a message, if it has a valid one."""
        if (text := envelope.get(UNIQUE_FIELD)) is None:
            return None
        match = isinstance(text, str) and re.fullmatch(r"(\w+) (\w+) (start|end|debounce)", text)
        return cls(match[1], match[2], cast("UniqueMode", match[3])) if match else None


#: The message property with the Unix time at which a job first raised ``Backoff``, since it last made progress.
BACKOFF_SINCE_PROPERTY = "backoff_since"


def with_sequence_header(
    headers: Mapping[str, Any] | None, sequence_id: str | None
) -> dict[str, Any]:
    """Return a copy of *headers* with the sequence header set to *sequence_id*.

    None removes the header, because a retry would otherwise inherit the previous value.
    """
    others = {name: value for name, value in (headers or {}).items() if name != SEQUENCE_HEADER}
    return {**others, SEQUENCE_HEADER: sequence_id} if sequence_id else others
