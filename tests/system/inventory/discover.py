"""List what the installed Celery and Kombu offer a worker."""

from __future__ import annotations

import inspect
import re
from pathlib import Path

import celery
from celery import signals
from celery.app.defaults import DEFAULTS
from celery.bin.worker import worker
from celery.utils.dispatch import Signal
from celery.worker.control import Panel
from kombu import Connection
from kombu.transport import redis, virtual

from celery_strategies.upstream.patches import OPTION_GROUP


def discover() -> dict[str, set[str]]:
    """Return the names of the entries by section."""
    return {
        "Settings": {name for name in DEFAULTS if name.startswith(("worker_", "task_", "broker_"))},
        "Worker options": {
            next(name for name in option.opts if name.startswith("--"))
            for option in worker.params
            if getattr(option, "help_group", None) != OPTION_GROUP
        },
        "Signals": {name for name, value in vars(signals).items() if isinstance(value, Signal)},
        "Remote control commands": {
            name for name in Panel.meta if Panel.data[name].__module__.startswith("celery.")
        },
        "Events": find_events(),
        "Exchange types": set(redis.Transport.implements.exchange_type),
        "Redis transport options": find_transport_options(),
    }


def find_events() -> set[str]:
    """Return the event types in Celery's sources, which have no registry."""
    sources = (path.read_text() for path in Path(celery.__file__).parent.rglob("*.py"))
    pattern = re.compile(r"""['"]((?:task|worker)-[a-z]+(?:-[a-z]+)?)['"]""")
    return {event for source in sources for event in pattern.findall(source)}


def find_transport_options() -> set[str]:
    """Return the options that Kombu copies to a channel, and those that it reads directly."""
    source = "".join(map(inspect.getsource, (redis, virtual.base, Connection)))
    read_directly = re.findall(r"""transport_opt(?:ion)?s(?:\.get\(|\[)\s*['"](\w+)['"]""", source)
    return {*redis.SentinelChannel.from_transport_options, *read_directly}
