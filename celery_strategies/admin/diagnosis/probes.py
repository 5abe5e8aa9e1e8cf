"""Try the commands that workers need, and scan all keys. Only ``doctor`` does that, since it writes and is slow."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from celery import Celery
from kombu.exceptions import KombuError

from celery_strategies.admin.repair import repair_store
from celery_strategies.broker.connection import ConnectionLost, ResponseError, is_out_of_memory
from celery_strategies.broker.operations import diagnostics
from celery_strategies.broker.partitions import PartitionStore
from celery_strategies.broker.probe import UnsupportedServer, probe_server
from celery_strategies.broker.refusals import CANNOT_SAVE, describe_refusal
from celery_strategies.settings import Settings
from celery_strategies.worker.checks.registry import Finding, register
from celery_strategies.worker.checks.server import DISK_ERROR, OUT_OF_MEMORY

REFUSAL_HINT = "see the Redis log if this lasts"


@register("probe")
def check_commands(store: PartitionStore) -> Iterator[Finding]:
    """Raise UnsupportedServer unless Redis accepts the commands that workers use. The other checks need them too."""
    probe_server(store)
    try:
        diagnostics.probe_worker_commands(store)
    except ResponseError as error:
        if is_out_of_memory(error):
            yield OUT_OF_MEMORY
        elif (reason := describe_refusal(error)) == CANNOT_SAVE:
            yield DISK_ERROR
        elif reason:
            yield Finding("broker", f"{reason}: {error}", REFUSAL_HINT)
        else:
            raise UnsupportedServer("a command", str(error)) from None
    try:
        diagnostics.probe_client_tracking(store)
    except ResponseError as error:
        hint = "allow HELLO, CLIENT TRACKING and BZPOPMIN if the server has them, or silence this check"
        yield Finding.warning("polling", f"idle workers must poll: {error}", hint)


def check_presence(settings: Settings, store: PartitionStore) -> Iterator[Finding]:
    """Warn if the server keeps workers from telling a worker that is cut off from one that was killed."""
    if not settings.awaits_silent_workers:
        return
    try:
        diagnostics.probe_presence(store)
    except ConnectionLost:
        return  # Other checks report a server that is unreachable, or has no connection left.
    except ResponseError as error:
        if not describe_refusal(error):  # Other checks report a server that is full, for example.
            message = (
                f"a worker that is cut off loses its locks and permits with its lease: {error}"
            )
            hint = f"allow SUBSCRIBE, PUBSUB NUMSUB and the channels {store.keys.worker('*')}, or silence this check"
            yield Finding.warning("network outages", message, hint)


def check_subscription(app: Celery) -> Iterator[Finding]:
    """Report a server on which workers cannot listen for remote control. Unlike other probes, this needs the app."""
    if not app.conf.worker_enable_remote_control:
        return
    with app.connection_for_read() as connection:
        unreachable: Any = (KombuError, *connection.connection_errors)
        try:
            diagnostics.probe_subscription(connection, f"{app.conf.control_exchange}.pidbox")
        except ResponseError as error:
            if describe_refusal(error):
                return  # Other checks report a server that is full, for example.
            message = f"the server refuses PSUBSCRIBE, which Celery's remote control needs: {error}"
            hint = (
                "allow it and Celery's channels for the user in broker_url, or else turn off "
                "worker_enable_remote_control and start workers with --without-gossip"
            )
            yield Finding("broker", message, hint)
        except unreachable:
            return  # Other checks report a server that is unreachable.


@register("probe")
def check_keys(store: PartitionStore) -> Iterator[Finding]:
    """Report the jobs that no index lists."""
    try:
        problems = repair_store(store, dry_run=True)
    except ResponseError as error:
        if describe_refusal(error):
            return  # Other checks report a server that refuses writes.
        raise
    for problem in problems:
        yield Finding("keys", problem, "celery strategies repair")
