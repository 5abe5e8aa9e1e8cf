"""Change what is fetched next, for all workers at once: pauses, purges, roll-back."""

from __future__ import annotations

import time

from celery_strategies.admin.dead import decode, part
from celery_strategies.admin.system import (
    PRIORITIES,
    Queue,
    System,
    members,
    read_places,
)
from celery_strategies.broker import keys
from celery_strategies.broker.store import Store
from celery_strategies.errors import StrategiesError


def purge(store: Store, queue: Queue, tenant: str) -> int:
    """Delete what waits in a queue, or what waits there of one of its tenants; return how many jobs.

    Jobs that run go on, and dead letters stay.
    """
    if not tenant:
        return store.purge(queue.name)
    delayed = store.keys.of_queue(queue.name, "delayed")
    deleted = sum(
        store.link.call("ZREM", delayed, member)
        for member, _ in list(members(store, "ZSCAN", delayed))
        if _tenant_of(member.split(b" ", 2)[2], queue.options["tenant"]) == tenant
    )
    # New jobs can be told apart only where their tenants have them. -1: a worker moves them there.
    while moved := store.assign("a command", keys.Queue(queue.name, PRIORITIES)):
        time.sleep(0.05 if moved < 0 else 0)
    limits = {place.limit for place in read_places(store, queue.name) if place.tenant == tenant}
    return deleted + store.purge_tenant(queue.name, tenant, limits - {""})


def roll_back(store: Store, system: System, queue: Queue) -> int:
    """Give all jobs of a queue back to stock workers; return how many had to be moved.

    Raises StrategiesError while one of our workers reads it: that would take them again.
    """
    readers = [worker.name for worker in [*queue.readers, *queue.standing_by]]
    if readers:
        reads, them = ("reads", "it") if len(readers) == 1 else ("read", "them")
        raise StrategiesError(f"{', '.join(readers)} {reads} {queue.name}: stop {them} first")
    for worker in system.workers:
        if not worker.is_alive:  # What it held is next.
            store.leave(worker.id, str(worker.last_beat))
    store.set_queue(queue.name, tenant=None, weight=None, limits=None)
    moved = 0
    while (some := store.rollback(queue.name)) > 0:
        moved += some
    if some < 0:
        raise StrategiesError(f"a worker has just begun to read {queue.name}: stop it first")
    return moved


def _tenant_of(message: bytes, header: str) -> str:
    """Return whose a message is, as ``_tenants.lua`` has it; "" if nobody's."""
    found = part(decode(message), "headers").get(header)
    return format(found, ".0f") if isinstance(found, (int, float)) else str(found or "")
