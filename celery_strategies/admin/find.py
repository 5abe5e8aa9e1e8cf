"""Where the message of a task is. Redis has no index of task ids, so this reads messages."""

from __future__ import annotations

import json
from collections.abc import Iterator
from dataclasses import dataclass
from itertools import count
from typing import Any, Literal

from celery_strategies.admin import words
from celery_strategies.admin.dead import (
    arguments,
    decode,
    due_at,
    read_dead_letters,
    task_id,
    task_name,
)
from celery_strategies.admin.system import PIECE, PRIORITIES, Place, System, members
from celery_strategies.broker.keys import Queue, lists_of
from celery_strategies.broker.store import Store


@dataclass(frozen=True)
class Found:
    """Where a job is."""

    where: Literal["running", "with a dead worker", "delayed", "dead", "waiting"]
    queue: str
    task: str
    #: The same in words.
    text: str
    #: Of a job that waits: its priority, its place if it is with its tenant, and how many of it are before it.
    priority: int = 0
    place: Place | None = None
    before: int = 0
    #: As Celery shows them in its log.
    arguments: str = ""


def find(store: Store, system: System, task: str) -> Found | None:
    """Return where the message of a task is; a million of messages take some seconds."""
    # At last again what runs: it may have started meanwhile.
    looks = (_running, _delayed, _dead, _waiting, _running)
    return next((found for look in looks for found in look(store, system, task)), None)


def _running(store: Store, system: System, task: str) -> Iterator[Found]:
    workers = {worker.id: worker for worker in system.workers}
    for tag, record in members(store, "HSCAN", store.keys.unacked):
        if task.encode() not in record:
            continue
        message, _, queue = json.loads(record)
        if task_id(message) != task:
            continue
        shown = arguments(message)
        name, _, start = tag.decode().partition(":")
        worker = workers.get(name)
        if not start:  # Tags of stock workers have no colon.
            yield Found(
                "running", queue, task_name(message), "is with a stock worker", arguments=shown
            )
        elif worker and not worker.is_alive:
            _, is_acknowledged = store.message(tag.decode())
            text = f"was running on {worker.name}, which is dead. " + (
                "It was acknowledged when it started, so it is lost"
                if is_acknowledged
                else "Any worker with -P strategies that lives returns it to its queue in 10 s"
            )
            yield Found("with a dead worker", queue, task_name(message), text, arguments=shown)
        else:
            since = int(start.rpartition(":")[2]) / 1_000_000
            ago = words.span(system.now / 1000 - since)
            text = f"runs on {worker.name if worker else name} for {ago}"
            yield Found("running", queue, task_name(message), text, arguments=shown)


def _delayed(store: Store, system: System, task: str) -> Iterator[Found]:
    for queue in system.queues.values():
        for member, due in members(store, "ZSCAN", store.keys.of_queue(queue.name, "delayed")):
            if message := _match(member.split(b" ", 2)[2], task):
                text = f"is due in {words.span((float(due) - system.now) / 1000)}"
                shown = arguments(message)
                yield Found("delayed", queue.name, task_name(message), text, arguments=shown)


def _dead(store: Store, system: System, task: str) -> Iterator[Found]:
    for queue in system.queues.values():
        for letter in read_dead_letters(store, queue.name) if queue.dead_letters else ():
            if letter.task_id == task:
                text = f"is a dead letter: {letter.reason}"
                yield Found("dead", queue.name, letter.task, text, arguments=letter.arguments)


def _waiting(store: Store, system: System, task: str) -> Iterator[Found]:
    for queue in system.queues.values():
        lists = lists_of(store.keys.prefix, (Queue(queue.name, PRIORITIES),))
        places: list[tuple[str, int, Place | None]] = [
            *((key, priority, None) for priority, key in enumerate(lists) if queue.new[priority]),
            *((place.key, place.priority, place) for place in queue.places),
        ]
        for key, priority, place in places:
            if found := _find_in_list(store, key, task):
                message, before = found
                text = f"waits with priority {priority}"
                wait = due_at(message) - system.now / 1000
                if wait > 0:  # No worker has looked at it yet.
                    text += f", and is due in {words.span(wait)}"
                about = (priority, place, before, arguments(message))
                yield Found("waiting", queue.name, task_name(message), text, *about)


def _find_in_list(store: Store, key: str, task: str) -> tuple[dict[str, Any], int] | None:
    """Return a message, and how many of its list are before it."""
    # From the left end, where new ones come: so none is passed over while others are fetched.
    for start in count(0, PIECE):
        raws = store.link.call("LRANGE", key, start, start + PIECE - 1)
        for place, raw in enumerate(raws, start):
            if message := _match(raw, task):
                return message, max(0, store.link.call("LLEN", key) - 1 - place)
        if len(raws) < PIECE:
            return None
    return None


def _match(raw: bytes, task: str) -> dict[str, Any] | None:
    """Return a message, decoded, if it is that of a task."""
    if task.encode() not in raw:  # To decode each message would take far longer.
        return None
    message = decode(raw)
    return message if task_id(message) == task else None
