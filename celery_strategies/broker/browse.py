"""Read stored messages without consuming them.

Task ids are not indexed, so the ``search_*`` functions scan. They match a substring, which is far cheaper than
decoding every message, and leave the exact comparison to the caller.
"""

from __future__ import annotations

import json
from collections.abc import Iterator, Sequence
from itertools import count
from typing import NamedTuple

from celery_strategies.broker.batching import BATCH_SIZE, execute_batched, scan_items
from celery_strategies.broker.models import (
    DeliveryTag,
    Envelope,
    decode_envelope,
    parse_scheduled_entry,
)
from celery_strategies.broker.queries import JobList
from celery_strategies.broker.store import Store


class ReservedMessage(NamedTuple):
    """An entry of Kombu's ``unacked`` hash."""

    envelope: Envelope
    queue: str
    #: None if a stock worker holds the message.
    tag: DeliveryTag | None


class DeadLetterRecord(NamedTuple):
    """An entry of a queue's dead letter stream."""

    entry_id: str
    failed_at_ms: int
    envelope: Envelope
    reason: str


def parse_envelope(raw: bytes) -> Envelope:
    """Decode a stored message. Return an empty envelope if it is not a JSON object."""
    try:
        envelope = decode_envelope(raw)
    except Exception:  # A typed value may be invalid in any way.
        return {}
    return envelope if isinstance(envelope, dict) else {}


def peek_messages(
    store: Store, lists: Sequence[JobList], max_messages: int
) -> list[list[Envelope]]:
    """Return, for each list, its next *max_messages* messages in fetch order."""
    commands = [("LRANGE", job_list.key, -max_messages, -1) for job_list in lists]
    return [
        [parse_envelope(raw) for raw in reversed(reply)]
        for reply in execute_batched(store, commands)
    ]


def search_reserved(store: Store, substring: bytes) -> Iterator[ReservedMessage]:
    """Yield the reserved messages that contain *substring*, including those of stock workers."""
    for field, record in scan_items(store, "HSCAN", store.keys.unacked):
        if substring in record:
            stored, _exchange, queue = json.loads(record)
            try:
                tag = DeliveryTag.parse(field.decode())
            except ValueError:
                tag = None
            # Decoded again, to restore typed values.
            yield ReservedMessage(parse_envelope(json.dumps(stored).encode()), queue, tag)


def search_scheduled(
    store: Store, queue: str, substring: bytes
) -> Iterator[tuple[Envelope, float]]:
    """Yield the scheduled messages that contain *substring*, each with its due time in Unix milliseconds.

    The messages come in no particular order, and may repeat.
    """
    for entry, due_at_ms in scan_items(store, "ZSCAN", store.keys.scheduled(queue)):
        if substring in entry:
            yield parse_envelope(parse_scheduled_entry(entry)), float(due_at_ms)


def search_list(
    store: Store, job_list: JobList, substring: bytes
) -> Iterator[tuple[Envelope, int]]:
    """Yield the messages of a list that contain *substring*, each with the number of jobs ahead of it."""
    # Start at the end that producers push to, so that concurrent fetches cannot make the scan skip a message.
    for start in count(0, BATCH_SIZE):
        batch = store.connection.execute("LRANGE", job_list.key, start, start + BATCH_SIZE - 1)
        matches = [(index, raw) for index, raw in enumerate(batch, start) if substring in raw]
        if matches:
            length = store.connection.execute("LLEN", job_list.key)
            yield from ((parse_envelope(raw), max(0, length - 1 - index)) for index, raw in matches)
        if len(batch) < BATCH_SIZE:
            return


def iter_dead_letters(store: Store, queue: str, batch_size: int) -> Iterator[DeadLetterRecord]:
    """Yield the dead letters of a queue, oldest first, reading *batch_size* at a time."""
    key, start = store.keys.dead(queue), b"-"
    while entries := store.connection.execute("XRANGE", key, start, "+", "COUNT", batch_size):
        for entry_id, flat in entries:
            fields = dict(zip(flat[::2], flat[1::2], strict=True))
            yield DeadLetterRecord(
                entry_id=entry_id.decode(),
                failed_at_ms=int(entry_id.partition(b"-")[0]),
                envelope=parse_envelope(fields[b"message"]),
                reason=fields[b"reason"].decode(errors="replace"),
            )
        start = b"(" + entries[-1][0]
