"""Turn the app's enum members, lazy strings and proxies into plain data, where they enter the package.

Celery takes those in place of names and numbers. But ``f"{Queues.MAIL}"`` may give the member's name, redis-py cannot
send a lazy string, and the sidecar cannot import the class of either.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from copy import copy
from enum import Enum
from types import NoneType
from typing import Any, cast
from uuid import UUID

from kombu import Queue
from kombu.utils.functional import lazy
from kombu.utils.json import textual_types

PLAIN_TYPES = frozenset((str, int, float, bool, NoneType))


def to_plain(value: Any) -> Any:
    """Return the value that an object stands for, also inside mappings, lists, tuples and sets.

    Any other object is returned as it is, and so are the members of our own enums.
    """
    if type(value) in PLAIN_TYPES:
        return value
    # A proxy claims the class of its target, and passes attributes on to it.
    kind = value.__class__
    if issubclass(kind, Enum):
        is_ours = kind.__module__.startswith("celery_strategies.")
        return kind(value.value) if is_ours else to_plain(value.value)
    if issubclass(kind, lazy):
        return to_plain(value())
    if issubclass(kind, Callable):  # type: ignore[arg-type]  # Such as a router that is also a dict.
        return value
    if issubclass(kind, Mapping):
        return {to_plain(key): to_plain(item) for key, item in value.items()}
    if issubclass(kind, tuple) and hasattr(kind, "_make"):
        return kind._make(map(to_plain, value))
    for container in (list, tuple, set, frozenset):
        if issubclass(kind, container):
            return container(map(to_plain, value))
    return _to_scalar(value, kind)


def _to_scalar(value: Any, kind: type) -> object:
    """Return the text, number or id behind a subclass or a proxy."""
    if issubclass(kind, str):
        return "".join(value)
    if issubclass(kind, textual_types):  # Django's lazy strings.
        return "".join(str(value))
    if issubclass(kind, int | float):
        return bool(value) if kind is bool else value.real
    if issubclass(kind, UUID):
        return UUID(int=value.int)
    return None if kind is NoneType else value


def is_plain(value: object) -> bool:
    """Return whether a result of :func:`to_plain` has nothing but text and numbers, which any process can load."""
    if isinstance(value, dict):
        return is_plain([*value.items()])
    if isinstance(value, list | tuple | set | frozenset):
        return all(map(is_plain, value))
    return type(value) in PLAIN_TYPES


def to_plain_queue(queue: Queue) -> Queue:
    """Return a queue, or a copy of it if its name or its routing key is not a plain string.

    The exchange stays as it is. Kombu derives the key of its bindings with ``str()``, also in other processes.
    """
    if type(queue.name) is str and type(queue.routing_key) in PLAIN_TYPES:
        return queue
    plain = copy(queue)
    plain.name, plain.routing_key = to_plain((queue.name, queue.routing_key))
    return plain


class _Separator(str):
    """Text that stands for other text in an f-string, as an enum member does, but that any process can load."""

    formatted: str

    def __format__(self, spec: str) -> str:
        return format(self.formatted, spec)


def to_plain_separator(separator: object) -> str:
    """Return Kombu's ``sep`` without the app's class, but with both of the spellings that Kombu gives it.

    Kombu joins a binding with an enum member's value, but names a list with an f-string, which may give the member's
    name. Producers without this package keep doing so, and workers must find their jobs.
    """
    plain, formatted = to_plain(separator), format(separator)
    if plain != formatted:
        plain = _Separator(plain)
        plain.formatted = formatted
    return cast("str", plain)


def to_id(value: object) -> str:
    """Return the id of a task or a group as its message has it. ``str()`` alone may give the name of an enum member."""
    return str(to_plain(value))


def get_task_option(task: object, name: str, default: object = None) -> Any:
    """Return one of this package's options of a task, such as ``keep_failed``."""
    return to_plain(getattr(task, name, default))


def get_task_name(task: Any) -> str:
    """Return the name of a task. The task keeps the object that the app has given it, which its code may rely on."""
    return to_plain(task.name)
