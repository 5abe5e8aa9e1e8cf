"""The decorators that make a task unique or debounced."""

from __future__ import annotations

from collections.abc import Callable
from datetime import timedelta
from types import FunctionType
from typing import Literal, NamedTuple, overload

from celery import Celery

from celery_strategies.contrib.deduplication.models import UniqueMode
from celery_strategies.errors import ImproperlyConfigured, invalid_setting
from celery_strategies.publishing.declarations import UNIQUE, Declaration, validate_wrappers
from celery_strategies.upstream import patches
from celery_strategies.utils import is_number, to_seconds
from celery_strategies.values import to_plain

#: In seconds.
MAX_WAIT = 365 * 86_400


class UniqueArguments(NamedTuple):
    """The validated arguments of ``@unique`` or ``@debounce``. Times are in milliseconds."""

    mode: UniqueMode
    key: Callable[..., object] | None
    wait_ms: float = 0
    max_wait_ms: float | None = None


@overload
def unique[Target](task: Target, /) -> Target: ...
@overload
def unique[Target](
    *, until: Literal["start", "end"] = "start", key: Callable[..., object] | None = None
) -> Callable[[Target], Target]: ...
def unique[Target](
    task: Target | None = None,
    /,
    *,
    until: Literal["start", "end"] = "start",
    key: Callable[..., object] | None = None,
) -> Target | Callable[[Target], Target]:
    """Drop a call of a task while an equal job exists. The caller then gets that job's result.

    Jobs are equal if they have the same task, tenant and arguments, whether those are passed by position or by name.
    Without ``key``, they must also have the same queue, and the same headers and options from their callers.

    A call still runs if only the waiting job expires, or with ``until="start"``, if the call is due earlier or is more
    urgent. A retry, and a step of a chain, group or chord, is never dropped. Nor is a call with ``link`` or
    ``link_error``, or a ``send_task`` with a ``task_id`` of its own.

    Args:
        task: What is decorated, if you write ``@unique`` without parentheses.
        until: For how long a job suppresses its duplicates: until it starts, or until it ends, including its retries.
        key: A callable that receives the call's arguments, and returns the JSON-serializable value to compare in
            place of the arguments, the queue and the headers. Returning None exempts the call.

    Returns:
        A decorator for a task function, a task class or a task.

    Raises:
        ImproperlyConfigured: An argument is invalid.

    Example:
        ```python
        @app.task
        @unique(until="end")
        def rebuild_index(account): ...
        ```
    """
    # Not isinstance(), which would evaluate the proxy of a task, and so finalize its app.
    if type(task) is FunctionType and task.__name__ == "<lambda>":
        raise ImproperlyConfigured("unique takes its key by name, as in @unique(key=lambda ...)")
    until = to_plain(until)
    if until not in ("start", "end"):
        raise invalid_setting("unique: until", until, "must be 'start' or 'end'")
    decorate: Callable[[Target], Target] = _declare("unique", UniqueArguments(until, key))
    return decorate if task is None else decorate(task)


def debounce[Target](
    wait: float | timedelta,
    *,
    max_wait: float | timedelta | None = None,
    key: Callable[..., object] | None = None,
) -> Callable[[Target], Target]:
    """Run a task once its calls have stopped for some time, with the arguments of the last call.

    All of those calls get the same result. A call during a run causes one more run, which starts after that one has
    ended. The calls that ``unique`` never drops are not delayed either.

    Args:
        wait: Seconds after the last call until the job is due.
        max_wait: Seconds after the first call at which the job is due in any case.
        key: As for ``unique``. Without it, only equal calls are merged.

    Returns:
        A decorator for a task function, a task class or a task.

    Raises:
        ImproperlyConfigured: An argument is invalid.

    Example:
        ```python
        @app.task
        @debounce(5, max_wait=60, key=lambda document, text: document)
        def save_draft(document, text): ...
        ```
    """
    wait_ms = _parse_wait("debounce: wait", wait)
    max_wait_ms = None if max_wait is None else _parse_wait("debounce: max_wait", max_wait)
    if max_wait_ms is not None and max_wait_ms < wait_ms:
        raise invalid_setting("debounce: max_wait", max_wait, "must not be less than wait")
    return _declare("debounce", UniqueArguments("debounce", key, wait_ms, max_wait_ms))


def _parse_wait(setting: str, value: object) -> float:
    """Convert a duration to milliseconds."""
    seconds = to_seconds(to_plain(value))
    if not is_number(seconds) or not 0 < seconds <= MAX_WAIT:
        raise invalid_setting(
            setting, value, "must be a number of seconds above 0, and at most a year"
        )
    return 1000 * seconds


def _declare[Target](name: str, declaration: UniqueArguments) -> Callable[[Target], Target]:
    """Return a decorator that attaches a declaration, and make all apps look for declarations from now on."""
    if declaration.key is not None and not callable(declaration.key):
        requirement = "must be a callable that accepts the task's arguments"
        raise invalid_setting(f"{name}: key", declaration.key, requirement)

    patches.apply_once(patches.When.UNIQUE_TASK)
    return _UniqueDeclaration(name, UNIQUE, declaration, {"key": declaration.key})


class _UniqueDeclaration(Declaration):
    """Also works in a spawned child, which gets the decorators of ``task_annotations`` from a pickle."""

    def __call__[Target](self, target: Target) -> Target:
        patches.apply_once(patches.When.UNIQUE_TASK)
        return super().__call__(target)


def validate_tasks(app: Celery) -> None:
    """Raise ImproperlyConfigured if a wrapper hides one of the decorators from its task."""
    validate_wrappers(app.tasks.values(), UNIQUE)
