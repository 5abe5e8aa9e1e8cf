"""Find what a process has changed in Celery, Kombu, billiard and redis-py. Must not import celery_strategies."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from functools import cached_property, partial
from importlib import import_module
from types import FunctionType, ModuleType
from typing import Any

from celery import Celery
from celery.local import Proxy

PACKAGES = ("celery", "kombu", "billiard", "redis")
#: With their own imports, these cover what the package uses.
MODULES = (
    *("celery.app.amqp", "celery.app.backends", "celery.apps.worker", "celery.backends.redis"),
    *("celery.bin.worker", "celery.concurrency.prefork", "celery.worker.consumer"),
    *("celery.events.dispatcher", "kombu.transport.redis", "kombu.mixins"),
)

_pristine: dict[str, object] = {}


def record_pristine() -> None:
    """Import the libraries, and remember their attributes."""
    assert not any(name.startswith("celery_strategies") for name in sys.modules)
    for name in MODULES:
        import_module(name)
    _pristine.update(_iter_attributes())


def find_changes() -> list[str]:
    """Return the attributes and registry entries that were replaced since then, and the new ones that are ours."""
    return sorted(
        {
            path
            for path, value in _iter_attributes()
            if (_pristine[path] is not value if path in _pristine else _is_ours(value))
        }
    )


def _is_ours(value: Any) -> bool:
    """Return whether a value comes from the package. The ``__module__`` of a wrapper would not show it."""
    if type(value) in (classmethod, staticmethod):
        return _is_ours(value.__func__)
    if type(value) is partial:
        return _is_ours(value.func)
    if type(value) is FunctionType:
        value = value.__globals__.get("__name__", "")
    name = value if type(value) is str else str(type(value).__module__)
    return name.startswith("celery_strategies")


def _iter_attributes() -> Iterator[tuple[str, object]]:
    """Yield the path and value of the attributes of each module, of its classes, and of its global objects."""
    seen = set()
    for name, module in list(sys.modules.items()):
        if name.partition(".")[0] not in PACKAGES or type(module) is not ModuleType:
            continue
        for key, value in list(vars(module).items()):
            yield from _iter_entries(f"{name}:{key}", value)
            if (owner := _name_owner(name, key, value)) and id(value) not in seen:
                seen.add(id(value))
                for attribute, member in list(getattr(value, "__dict__", {}).items()):
                    yield from _iter_entries(f"{name}:{owner}.{attribute}", member)


def _name_owner(module: str, key: str, value: Any) -> str | None:
    """Return the name of a module's own class or global object. None for anything else, such as an app or a proxy."""
    if issubclass(type(value), type):
        return value.__name__ if value.__module__ == module else None
    has_objects = module in ("celery._state", "celery.bin.worker", "kombu.serialization")
    is_object = str(type(value).__module__).startswith(PACKAGES) and not issubclass(
        type(value), (Proxy, Celery)
    )
    return key if has_objects and is_object else None


def _iter_entries(path: str, value: Any) -> Iterator[tuple[str, object]]:
    """Yield a value, and the entries of a registry or the lock of a property."""
    yield path, value
    if type(value) is dict and not path.endswith("__"):
        yield from ((f"{path}[{key}]", entry) for key, entry in list(value.items()))
    elif issubclass(type(value), cached_property) and hasattr(value, "lock"):
        yield f"{path}.<lock>", value.lock
