"""Attach the arguments of a decorator to a task, whether it decorates the function, the class or the task."""

from __future__ import annotations

import threading
from collections.abc import Callable
from typing import Any, TypeVar

from celery import Task
from celery.local import Proxy, maybe_evaluate

from celery_strategies.errors import ImproperlyConfigured, truncate_line

Target = TypeVar("Target")

#: Declarations on lazy task proxies. Evaluating a proxy at import time would finalize its app.
_pending: list[tuple[Proxy, Callable[[Any], None]]] = []
_lock = threading.RLock()


def build_decorator(name: str, attach: Callable[[Any], None]) -> Callable[[Target], Target]:
    """Return a decorator that calls *attach* with a task's function or class, once that exists, and changes no more."""

    def decorate(target: Target) -> Target:
        """Attach the declaration, and return the target."""
        if isinstance(target, Proxy):
            _pending.append((target, attach))
        elif callable(target):
            attach(_get_holder(target))
        else:
            message = f"{name} must decorate a task, not {truncate_line(repr(target))}"
            raise ImproperlyConfigured(message)
        return target

    return decorate


def get_declaration(task: Task, attribute: str) -> Any:
    """Return what was attached to a task under an attribute, or None."""
    if _pending:
        with _lock:
            while _pending:
                proxy, attach = _pending[0]
                attach(_get_holder(maybe_evaluate(proxy)))
                del _pending[0]  # Only now, so that no other thread misses the declaration.
    return getattr(task.run, attribute, None) or getattr(task, attribute, None)


def _get_holder(target: Callable[..., object]) -> object:
    """Return a task's function, because a shared task has a separate Task instance in each app. Else the target."""
    function = target.run if isinstance(target, Task) else target
    return getattr(function, "__func__", function)
