"""The audit log: the changes that operators have made, from any interface."""

from __future__ import annotations

import getpass
import heapq
import json
import socket
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from typing import Literal, NamedTuple

from celery_strategies.broker.models.queues import parse_known_fields
from celery_strategies.broker.store import Store

#: An app may revoke or cancel thousands of jobs. Streams of their own keep those entries from pushing out the others.
#: The stream of the cancels has its name from 0.1.0, which reads only that one and the first.
CHANGES, CANCELS, REVOKES = STREAMS = ("changes", "revokes", "revoke_calls")
PAGE_SIZE = 100

type Interface = Literal["python", "command", "dashboard", "remote control"]


class Actor(NamedTuple):
    """Who makes a change, for the audit log.

    Attributes:
        user: A name. None if it is unknown, as for Celery's remote control.
        interface: `python`, `command`, `dashboard` or `remote control`.
    """

    user: str | None
    interface: Interface

    @classmethod
    def for_current_user(cls, interface: Interface = "python") -> Actor:
        """Return the user of this process, as ``name@host``."""
        try:
            name = getpass.getuser()
        except KeyError, OSError:  # In a container, the user id may have no name.
            name = "unknown"
        return cls(f"{name}@{socket.gethostname()}", interface)


REMOTE_CONTROL = Actor(None, "remote control")


@dataclass(frozen=True)
class AuditEntry:
    """One change.

    Attributes:
        time: Unix time, by the Redis clock.
        user: As in ``Actor``.
        interface: As in ``Actor``.
        action: Such as `pause` or `delete jobs`.
        details: The target and the values, such as `queue`, `tenant`, `task` and `duration`. An operation on jobs has
            its selector, and then either `changed`, or `unfinished` if it is still running or its process was killed.
            `interrupted` marks one that an error or Ctrl-C has ended.
    """

    time: float
    user: str | None
    interface: Interface
    action: str
    details: dict[str, object]


def add_entry(
    store: Store,
    actor: Actor,
    action: str,
    details: Mapping[str, object],
    worker_id: str | None = None,
) -> str | None:
    """Append an entry without the details that are None or False, and return its id.

    Every worker receives a remote control command. With *worker_id*, only the first records it. The others get None.
    """
    known = {
        name: value for name, value in details.items() if value is not None and value is not False
    }
    entry = json.dumps({**actor._asdict(), "action": action, "details": known}, default=str)
    is_apps_cancel = action == "cancel jobs" and actor.interface == "python"
    stream = REVOKES if action.startswith("revoke") else CANCELS if is_apps_cancel else CHANGES
    entry_id = store.run_script("add_audit_entry", stream, entry, worker_id)
    return entry_id and entry_id.decode()


def iter_audit_log(store: Store) -> Iterator[AuditEntry]:
    """Yield the entries, newest first."""
    streams = [_iter_stream(store, stream) for stream in STREAMS]
    yield from heapq.merge(*streams, key=lambda entry: entry.time, reverse=True)


def iter_changes(store: Store) -> Iterator[AuditEntry]:
    """Yield the entries other than revokes and cancels from Python, newest first."""
    return _iter_stream(store, CHANGES)


def _iter_stream(store: Store, stream: str) -> Iterator[AuditEntry]:
    """Yield a stream's entries, newest first, without those that a later one names in ``replaces``."""
    key = store.keys.audit_log(stream)
    start = b"+"
    replaced = set()
    while entries := store.connection.execute("XREVRANGE", key, start, "-", "COUNT", PAGE_SIZE):
        for entry_id, (_, encoded, *_) in entries:
            entry = AuditEntry(
                int(entry_id.partition(b"-")[0]) / 1000, **parse_known_fields(AuditEntry, encoded)
            )
            replaced.add(entry.details.pop("replaces", None))
            if entry_id.decode() not in replaced:
                yield entry
        start = b"(" + entries[-1][0]
