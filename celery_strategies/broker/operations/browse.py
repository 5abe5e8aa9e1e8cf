"""Read stored messages without consuming them, in batches that are bounded in number and in bytes."""

from __future__ import annotations

import hashlib
import json
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import NamedTuple, TypeAlias

from celery_strategies.broker.batching import execute_batched
from celery_strategies.broker.constants import FINGERPRINT_BYTES, SCAN_BATCH_SIZE
from celery_strategies.broker.models import (
    DeliveryTag,
    Envelope,
    FailureCause,
    decode_envelope,
    parse_scheduled_entry,
)
from celery_strategies.broker.operations.queries import JobList
from celery_strategies.broker.store import Store

#: The most bytes of one read.
MAX_BATCH_BYTES = 500_000


class QueuedMessage(NamedTuple):
    """A message in a list."""

    raw: bytes
    job_list: JobList
    #: The number of messages before this one in the list.
    jobs_ahead: int


class ScheduledMessage(NamedTuple):
    """A member of a queue's ``scheduled`` set."""

    raw: bytes
    priority: int
    due_at: float
    member: bytes


class ReservedMessage(NamedTuple):
    """An entry of Kombu's ``unacked`` hash."""

    raw: bytes
    queue: str
    #: None if a stock worker holds the message.
    tag: DeliveryTag | None
    #: False if ``queue`` is only a routing key, which a stock worker records for a message that an exchange has routed.
    has_queue: bool = True


class FailedMessage(NamedTuple):
    """An entry of a queue's stream of failed jobs."""

    raw: bytes
    priority: int
    entry_id: str
    cause: FailureCause
    #: The name of the exception's class. Empty unless the task has raised one.
    error: str
    reason: str
    traceback: str
    worker: str
    started: bool
    #: Whether the message has lost its arguments, because of ``keep_failed=False``.
    is_redacted: bool = False


Message: TypeAlias = QueuedMessage | ScheduledMessage | ReservedMessage | FailedMessage


def parse_envelope(raw: bytes) -> Envelope:
    """Decode a stored message, but not its body. Return an empty envelope if it is not a JSON object."""
    try:
        envelope = decode_envelope(raw)
    except Exception:  # A typed value may be invalid in any way.
        return {}
    return envelope if isinstance(envelope, dict) else {}


def get_fingerprint(raw: bytes) -> str:
    """Return a digest that identifies a message. The end of a message has its unique delivery tag."""
    return hashlib.sha1(raw[-FINGERPRINT_BYTES:], usedforsecurity=False).hexdigest()


class MessageReader:
    """Iterate over stored messages while workers and producers change them.

    The size of a batch follows that of the messages read last. A message that stays in its place is read at least
    once, and more often only if another operator removes messages at the same time.

    Redis leaves out the failed messages, and in a scan the scheduled ones, that lack the plain text *fragment*.
    """

    def __init__(self, store: Store, fragment: bytes = b"") -> None:
        self.store, self._fragment = store, fragment
        self._execute = store.connection.execute
        self._batch_size = min(8, SCAN_BATCH_SIZE)

    def _adapt(self, messages: Sequence[bytes]) -> None:
        """Choose the size of the next batch."""
        if messages:
            fitting = MAX_BATCH_BYTES // max(1, *map(len, messages))
            self._batch_size = max(2, min(fitting, 2 * self._batch_size, SCAN_BATCH_SIZE))

    def read_front(self, job_list: JobList, offset: int = 0) -> list[bytes]:
        """Return a batch of a list's messages in fetch order, skipping the first *offset*."""
        batch = self._execute("LRANGE", job_list.key, -offset - self._batch_size, -offset - 1)
        self._adapt(batch)
        return list(reversed(batch))

    def peek(self, lists: Sequence[JobList]) -> Iterator[tuple[JobList, bytes]]:
        """Yield the next message of each list that is not empty."""
        start = 0
        while part := lists[start : start + self._batch_size]:
            replies = execute_batched(self.store, [("LINDEX", each.key, -1) for each in part])
            self._adapt(list(filter(None, replies)))
            start += len(part)
            yield from ((each, raw) for each, raw in zip(part, replies, strict=True) if raw)

    def iter_list(self, job_list: JobList) -> Iterator[list[QueuedMessage]]:
        """Yield batches of a list's messages in fetch order, up to as many as the list had when it was measured."""
        # Fetches shift all positions, so each read begins with the message at which the previous one has ended.
        offset, overlap, last, remaining = 0, 0, b"", job_list.length
        while remaining > 0:
            size, batch = self._batch_size, self.read_front(job_list, offset)
            if last and last in batch:
                # Equal messages are possible, so prefer the position where the message was.
                is_unmoved = batch[overlap : overlap + 1] == [last]
                start = (overlap if is_unmoved else batch.index(last)) + 1
            elif offset:
                offset = max(0, offset - self._batch_size + 1)
                continue
            else:
                start = 0
            if new := batch[start : start + remaining]:
                positions = enumerate(new, offset + start)
                yield [QueuedMessage(raw, job_list, position) for position, raw in positions]
            if len(batch) < size:
                return
            offset, last, remaining = offset + len(batch) - 1, batch[-1], remaining - len(new)
            # With an overlap, a few fetches between two reads cause no additional read.
            overlap = min(offset, self._batch_size // 10)
            offset -= overlap

    def scan_list(self, job_list: JobList) -> Iterator[list[QueuedMessage]]:
        """Yield batches of a list's messages from its back to its front, possibly with repetitions.

        Unlike :meth:`iter_list`, this misses no message that stays, however many others join the front. Counted from
        the back, a position changes only when a message is published, and then moves toward those not yet read.
        """
        start = 0
        while True:
            size = self._batch_size
            length, batch = execute_batched(
                self.store,
                [("LLEN", job_list.key), ("LRANGE", job_list.key, start, start + size - 1)],
            )
            self._adapt(batch)
            yield [
                QueuedMessage(raw, job_list, max(0, length - 1 - index))
                for index, raw in enumerate(batch, start)
            ]
            if len(batch) < size:
                return
            start += size

    def scan_scheduled(self, queue: str) -> Iterator[list[ScheduledMessage]]:
        """Yield batches of a queue's scheduled messages in any order, missing none that stays."""
        key, cursor = self.store.keys.scheduled(queue), b"0"
        match = (b"MATCH", b"*%s*" % self._fragment)
        while True:
            cursor, flat = self._execute("ZSCAN", key, cursor, *match, "COUNT", self._batch_size)
            self._adapt(flat[::2] or [b""])
            yield [_parse_scheduled(*pair) for pair in _pairs(flat)]
            if cursor == b"0":
                return

    def iter_scheduled(self, queue: str) -> Iterator[list[ScheduledMessage]]:
        """Yield batches of a queue's scheduled messages, earliest first. The caller may remove them meanwhile."""
        key, last = self.store.keys.scheduled(queue), b""
        while True:
            rank = self._execute("ZRANK", key, last) if last else None
            start = 0 if rank is None else rank + 1
            flat = self._execute("ZRANGE", key, start, start + self._batch_size - 1, "WITHSCORES")
            if not (members := flat[::2]):
                return
            self._adapt(members)
            yield [_parse_scheduled(*pair) for pair in _pairs(flat)]
            for candidates in (members[-1:], members):
                scores = self._execute("ZMSCORE", key, *candidates)
                if kept := [each for each, score in zip(candidates, scores, strict=True) if score]:
                    last = kept[-1]
                    break

    def get_last_failure_id(self, queue: str) -> str | None:
        """Return the entry id of a queue's latest failed job, or None if it has none."""
        entries = self._execute("XREVRANGE", self.store.keys.dead(queue), "+", "-", "COUNT", 1)
        return entries[0][0].decode() if entries else None

    def iter_failed(
        self, queue: str, last_id: str = "+", *, newest_first: bool = False
    ) -> Iterator[list[FailedMessage]]:
        """Yield batches of a queue's failed jobs up to and including *last_id*, by default oldest first."""
        command, start, end = (
            ("XREVRANGE", last_id, "-") if newest_first else ("XRANGE", "-", last_id)
        )
        while reply := self.store.run_script(
            "read_failed", queue, command, start, end, self._fragment
        ):
            last, entries = reply
            yield [_parse_failed_job(*entry) for entry in entries]
            start = f"({last.decode()}"

    def read_reserved(self, tags: Sequence[DeliveryTag]) -> Iterator[ReservedMessage]:
        """Yield the messages of those deliveries that are still reserved."""
        start = 0
        while fields := [tag.encode().encode() for tag in tags[start : start + self._batch_size]]:
            records = self._execute("HMGET", self.store.keys.unacked, *fields)
            self._adapt(list(filter(None, records)))
            start += len(fields)
            yield from filter(None, map(_parse_reserved, zip(fields, records, strict=True)))

    def iter_reserved(self, may_match: Callable[[bytes], bool]) -> Iterator[list[ReservedMessage]]:
        """Yield batches of the reserved messages of all queues, including those of stock workers.

        Args:
            may_match: Receives JSON text that contains a message. If it returns False, the message is not decoded.
        """
        cursor, seen = b"0", set[bytes]()
        while True:
            key = self.store.keys.unacked
            cursor, flat = self._execute("HSCAN", key, cursor, "COUNT", self._batch_size)
            records = {tag: record for tag, record in _pairs(flat) if tag not in seen}
            seen.update(records)
            self._adapt(flat[1::2])
            candidates = [(tag, record) for tag, record in records.items() if may_match(record)]
            yield list(filter(None, map(_parse_reserved, candidates)))
            if cursor == b"0":
                return


def _pairs(flat: Sequence[bytes]) -> Iterable[tuple[bytes, bytes]]:
    """Return the pairs of a reply that alternates between names and values."""
    return zip(flat[::2], flat[1::2], strict=True)


def _parse_scheduled(member: bytes, score: bytes) -> ScheduledMessage:
    """Parse a member of a ``scheduled`` set."""
    priority, raw = parse_scheduled_entry(member)
    return ScheduledMessage(raw, priority, float(score) // 1 / 1000, member)


def _parse_failed_job(entry_id: bytes, flat: Sequence[bytes]) -> FailedMessage:
    """Parse an entry of a stream of failed jobs."""
    fields = dict(_pairs(flat))
    raw = fields.pop(b"message", b"")
    text = {name.decode(): value.decode(errors="replace") for name, value in fields.items()}
    return FailedMessage(
        raw=raw,
        priority=int(text.get("priority", 0)),
        entry_id=entry_id.decode(),
        cause=FailureCause(text.get("cause", FailureCause.ERROR.value)),
        error=text.get("error", ""),
        reason=text.get("reason", ""),
        traceback=text.get("traceback", ""),
        worker=text.get("worker", ""),
        started=text.get("started") == "1",
        is_redacted="redacted" in text,
    )


def _parse_reserved(item: tuple[bytes, bytes]) -> ReservedMessage | None:
    """Parse an entry of Kombu's ``unacked`` hash. Return None if its message is not JSON, and so cannot run."""
    field, record = item
    try:
        message, exchange, queue = json.loads(record)
    except (TypeError, ValueError):
        return None
    try:
        tag = DeliveryTag.parse(field.decode())
    except ValueError:
        tag = None
    return ReservedMessage(json.dumps(message).encode(), queue, tag, has_queue=not exchange)
