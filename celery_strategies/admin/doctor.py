"""What is wrong with a setup: each check knows one thing that really happens, and what helps."""

from __future__ import annotations

import json
import uuid
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any

import kombu
from redis.exceptions import OutOfMemoryError, ResponseError

from celery_strategies.admin import words
from celery_strategies.admin.connect import reach
from celery_strategies.admin.repair import repair
from celery_strategies.admin.system import System, look
from celery_strategies.broker.keys import Queue
from celery_strategies.broker.store import Store
from celery_strategies.consumer.queues import options_of
from celery_strategies.errors import ImproperlyConfigured, StrategiesError
from celery_strategies.settings import DEFAULT_PRIORITY_STEPS, Settings, read_settings


@dataclass(frozen=True)
class Finding:
    """One thing that is wrong, and what helps. An error loses jobs, or keeps them from running."""

    check: str
    is_error: bool
    text: str
    remedy: str


def examine(app: Any) -> Iterator[Finding]:
    """Yield what is wrong."""
    settings, wrong = read_settings(app.conf)
    for mistake in wrong:
        yield Finding("settings", True, mistake.message, "correct the setting")
    try:
        with reach(app) as store:
            yield from _check_server(store)
            yield from _check_rights(store)
            for damage in repair(store, write=False):
                yield Finding("keys", True, damage, "celery strategies repair")
            system = look(app, store)
            yield from _check_readers(app, system)
            yield from _check_priorities(app, settings, system)
            yield from _check_queues(settings, system)
    except (StrategiesError, ImproperlyConfigured) as error:
        yield Finding("broker", True, str(error), "look at broker_url and at the server")


def _check_server(store: Store) -> Iterator[Finding]:
    """Look at the version of Redis, at its role, and at what it does when memory or disk are full."""
    lines = store.link.call("INFO").decode().splitlines()
    info = dict(line.split(":", 1) for line in lines if ":" in line)
    version = info["redis_version"]
    if tuple(map(int, version.split(".")[:2])) < (6, 2):
        yield Finding("server", True, f"this is Redis {version}", "it needs Redis 6.2 or later")
    if info.get("role") == "slave":
        primary = f"{info.get('master_host')}:{info.get('master_port')}"
        yield Finding("server", True, "this Redis is a replica", f"use its primary, {primary}")
    policy = info.get("maxmemory_policy", "")
    if policy.startswith("allkeys"):
        text = f"maxmemory-policy is {policy}: a full Redis drops queues"
        yield Finding("memory", info.get("maxmemory") != "0", text, "set it to noeviction")
    if "err" in (info.get("rdb_last_bgsave_status"), info.get("aof_last_write_status")):
        yield Finding("disk", True, "Redis cannot write to its disk", "make room; see its log")


def _check_rights(store: Store) -> Iterator[Finding]:
    """Do what a worker does, on a queue of our own."""
    worker, queue = f"doctor-{uuid.uuid4().hex[:8]}", "strategies-doctor"
    keys, link = store.keys, store.link
    try:
        store.beat(worker)
        store.set_queue(queue, tenant="tenant", weight="weight")
        link.call("LPUSH", keys.prefix + queue, json.dumps({"headers": {"tenant": "a"}}))
        if reservation := store.fetch(worker, 0, "", "max_len", [Queue(queue)]):
            store.move(worker, 0, reservation.tag, "delayed", 0)
        store.due([queue])
        store.purge(queue)
        store.leave(worker)
        link.call("PUBLISH", keys.alive(worker), "")
        link.call("HDEL", keys.queues, queue)
        link.call("DEL", *(keys.of_queue(queue, name) for name in ("state", "signal")))
    except OutOfMemoryError:
        text = "Redis is full, and refuses new jobs"
        yield Finding("memory", True, text, "raise its maxmemory, or start more workers")
    except ResponseError as error:
        remedy = "allow the user of broker_url all commands; Redis's ACL LOG names what it refused"
        yield Finding("rights", True, f"a worker could not work: {error}", remedy)
    try:
        link.call("CLIENT", "TRACKING", "ON", "OPTIN")
        link.call("CLIENT", "TRACKING", "OFF")
    except ResponseError as error:
        yield Finding("rights", False, f"idle workers must poll: {error}", "allow CLIENT TRACKING")


def _check_readers(app: Any, system: System) -> Iterator[Finding]:
    """Find queues with jobs that no worker reads, or that their stock workers cannot see."""
    unread = [
        queue
        for queue in system.queues.values()
        if not queue.readers and (system.ready(queue) or queue.hidden)
    ]
    if not unread:
        return
    answers = app.control.inspect(timeout=1).active_queues() or {}
    read_by_stock = {queue["name"] for queues in answers.values() for queue in queues or ()}
    for queue in unread:
        name = queue.name
        if name in read_by_stock and queue.hidden:
            text = (
                f"only stock workers read {name}, and they cannot see {words.count(queue.hidden)}"
            )
            yield Finding("readers", True, text, f"celery strategies rollback {name}")
        elif name not in read_by_stock and system.ready(queue):
            yield Finding("readers", True, f"no worker reads {name}", f"start one with -Q {name}")


def _check_priorities(app: Any, settings: Settings, system: System) -> Iterator[Finding]:
    """Find jobs in lists that a worker with the settings of this app does not read."""
    with app.connection_for_read() as connection:
        steps = connection.transport_options.get("priority_steps", DEFAULT_PRIORITY_STEPS)
    for queue in system.queues.values():
        read = settings.get_priority_steps(app.amqp.queues.get(queue.name, queue.name), steps)
        for priority, count in enumerate(queue.new):
            if count and priority not in read:
                text = f"{queue.name} has {words.count(count)} with priority {priority}, which no worker reads"
                remedy = "strategies_priority_levels must be the same for producers and workers"
                yield Finding("priorities", True, text, remedy)


def _check_queues(settings: Settings, system: System) -> Iterator[Finding]:
    """Find workers that do not share a queue as the settings of this app say, and dead letters."""
    for queue in system.queues.values():
        if settings.fair_share and queue.readers and not queue.has_tenants:
            text = f"workers serve {queue.name} without fair share, which is set here"
            remedy = "restart them with the same settings"
            yield Finding("fair share", False, text, remedy)
        limits = options_of(kombu.Queue(queue.name), settings)["limits"]
        if queue.readers and _rounded(limits) != _rounded(queue.options.get("limits")):
            text = f"workers serve {queue.name} with other strategies_limits than are set here"
            remedy = "give all of them the same settings: those of the last one to start count"
            yield Finding("limits", False, text, remedy)
        nobody = queue.tenants.get("")
        if queue.has_tenants and nobody and nobody.waiting:
            text = f"{queue.name} has {words.count(nobody.waiting)} with no tenant"
            remedy = "import celery_strategies where jobs are queued, and check what strategies_fair_share returns"
            yield Finding("fair share", False, text, remedy)
        if queue.dead_letters:
            remedy = f"celery strategies dead-letters {queue.name}"
            text = f"{queue.name} has {queue.dead_letters:,}"
            yield Finding("dead letters", False, text, remedy)


def _rounded(limits: Any) -> Any:
    """Return limits with numbers as exact as Redis keeps them."""
    return json.loads(json.dumps(limits), parse_float=lambda text: round(float(text), 6))
