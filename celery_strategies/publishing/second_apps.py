"""Find another Celery object that publishes an app's tasks, and lacks the settings that only a producer can apply.

Celery shares tasks among the apps of a process, so the worker runs them all the same.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import wraps
from typing import Any, NamedTuple

from celery import Celery, Task, current_app
from celery.local import Proxy

from celery_strategies.settings import Settings, read_settings
from celery_strategies.upstream.app import get_apps, unwrap_app

#: These take effect only in the app that publishes a job.
PRODUCER_SETTINGS = (
    "fair_share",
    "group_mode",
    "group_key",
    "priority_levels",
    "default_priority",
    "max_backlog",
)
#: An attribute of the loader of a worker's app.
CURRENT_APP = "strategies_current_app"


class SecondApp(NamedTuple):
    """Such an object, with the settings that it lacks and one of the tasks that it publishes."""

    app: Celery
    missing: list[str]
    task: str
    #: Whether that is a ``shared_task``, which the current app publishes.
    is_shared: bool


def wrap_on_worker_init(on_worker_init: Callable[[Any], None]) -> Callable[[Any], None]:
    """Return a loader's hook that notes which app is current in a producer. Next, the worker makes its own current."""

    @wraps(on_worker_init)
    def note_current_app(loader: Any) -> None:
        vars(loader)[CURRENT_APP] = unwrap_app(current_app)
        on_worker_init(loader)

    return note_current_app


def find_second_apps(app: Celery, settings: Settings) -> Iterator[SecondApp]:
    """Yield the other apps of this process that publish some of an app's tasks to its broker, without its settings."""
    for other in get_apps() if app.conf.broker_url else ():
        missing = []
        # Reading another app's settings and tasks runs its code, which must not stop a worker.
        with suppress(Exception):
            if other is not app and _get_server(other) == _get_server(app):
                missing = _find_missing(settings, read_settings(other.conf)[0])
        # A thread without a current app gets Celery's fallback, which says nothing about the other threads.
        is_current = vars(other)["set_as_current"] and other is (
            vars(app.loader).get(CURRENT_APP) or unwrap_app(current_app)
        )
        for task in list(app.tasks.values()) if missing else ():
            declared = _get_declared(task)
            # The proxy of a task that belongs to one app has a subclass of this type.
            is_shared = type(declared) is Proxy
            if is_current if is_shared else _get_owner(declared) is other:
                yield SecondApp(other, missing, task.name, is_shared)
                break


def _get_server(app: Celery) -> str:
    """Return an app's broker URL, without the database if that is the default one."""
    return str(app.conf.broker_url).removesuffix("/0").rstrip("/")


def _find_missing(ours: Settings, theirs: Settings) -> list[str]:
    """Return the producer's settings that are ours alone. True is no substitute for a function."""
    pairs = ((name, getattr(ours, name), getattr(theirs, name)) for name in PRODUCER_SETTINGS)
    return [
        name
        for name, own, other in pairs
        if (own is not None and other is None) or (callable(own) and not callable(other))
    ]


def _get_declared(task: Task) -> object:
    """Return what the app's code calls for a task: the attribute of its module, if there is one."""
    return getattr(sys.modules.get(task.__module__), "__dict__", {}).get(task.__name__)


def _get_owner(declared: object) -> Celery | None:
    """Return the app of a task object, or of its proxy."""
    with suppress(Exception):
        if isinstance(declared, Task):
            return unwrap_app(declared.app)
    return None
