"""Dead letters: messages that nobody can run, or that killed too many processes."""

from __future__ import annotations

import json
from collections.abc import Collection, Iterator
from dataclasses import dataclass
from typing import Any

from celery.utils.time import maybe_iso8601

from celery_strategies.admin.system import PIECE
from celery_strategies.broker.store import Store
from celery_strategies.errors import StrategiesError


@dataclass(frozen=True)
class DeadLetter:
    """A dead letter, as far as it can be read."""

    #: Its entry in the queue's stream. The first part is the time, in milliseconds since 1970.
    entry: str
    queue: str
    task: str
    task_id: str
    reason: str
    #: As Celery shows them in its log.
    arguments: str


def read_dead_letters(store: Store, queue: str, piece: int = PIECE) -> Iterator[DeadLetter]:
    """Yield the dead letters of a queue, the oldest first. So many are read at once."""
    key, start = store.keys.of_queue(queue, "dead"), "-"
    while entries := store.link.call("XRANGE", key, start, "+", "COUNT", piece):
        for entry, flat in entries:
            fields = dict(zip(flat[::2], flat[1::2], strict=True))
            message, reason = decode(fields[b"message"]), fields[b"reason"].decode(errors="replace")
            about = (task_name(message), task_id(message), reason, arguments(message))
            yield DeadLetter(entry.decode(), queue, *about)
        start = f"({entries[-1][0].decode()}"


def choose(store: Store, queue: str, ids: Collection[str]) -> list[DeadLetter]:
    """Return the dead letters with these ids, of tasks or entries; all if there are no ids.

    Raises StrategiesError for an id that none of them has.
    """
    letters = list(read_dead_letters(store, queue))
    unknown = set(ids).difference(*((letter.entry, letter.task_id) for letter in letters))
    if unknown:
        raise StrategiesError(f"{queue} has no dead letter {', '.join(sorted(unknown))}")
    return [one for one in letters if not ids or one.entry in ids or one.task_id in ids]


def retry(store: Store, letters: Collection[DeadLetter]) -> int:
    """Put dead letters back into their queues; return how many."""
    return sum(store.retry(letter.queue, letter.entry) for letter in letters)


def discard(store: Store, letters: Collection[DeadLetter]) -> int:
    """Delete dead letters; return how many."""
    return sum(
        store.link.call("XDEL", store.keys.of_queue(letter.queue, "dead"), letter.entry)
        for letter in letters
    )


# What a message says of itself


def decode(raw: bytes) -> dict[str, Any]:
    """Return a message, decoded; nothing if it is none."""
    try:
        message = json.loads(raw)
    except (ValueError, RecursionError):
        return {}
    return message if isinstance(message, dict) else {}


def part(message: dict[str, Any], name: str) -> dict[str, Any]:
    """Return the headers or the properties of a message; nothing if it has none."""
    found = message.get(name)
    return found if isinstance(found, dict) else {}


def task_id(message: dict[str, Any]) -> str:
    """Return the id of a message's task. Task protocol 1 has it in the properties only."""
    headers, properties = part(message, "headers"), part(message, "properties")
    return str(headers.get("id") or properties.get("correlation_id") or "")


def task_name(message: dict[str, Any]) -> str:
    """Return the name of a message's task, as far as the message says it by itself."""
    return str(part(message, "headers").get("task") or "a task")


def arguments(message: dict[str, Any]) -> str:
    """Return the arguments of a message's task as Celery shows them, which a task can change."""
    headers = part(message, "headers")
    return " ".join(str(headers[name]) for name in ("argsrepr", "kwargsrepr") if headers.get(name))


def sent_at(message: dict[str, Any]) -> float | None:
    """Return since when a message could run, in seconds since 1970; None if it does not say so."""
    try:
        sent = float(part(message, "headers")["fair_sent"])
    except (KeyError, TypeError, ValueError):
        return None
    return max(sent, due_at(message))


def due_at(message: dict[str, Any]) -> float:
    """Return the ETA of a message, in seconds since 1970; 0 if it has none."""
    try:
        eta = maybe_iso8601(part(message, "headers").get("eta"))
    except (TypeError, ValueError):
        return 0
    return eta.timestamp() if eta else 0
