"""Declare limits on tasks, and determine which limits apply to a job.

Task limits come from the ``@limit`` decorator, ``strategies_limits["tasks"]`` and Celery's
``rate_limit``. The broker's scripts enforce them across all workers.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import NamedTuple, TypeAlias, TypeVar

from celery import Task
from celery.local import Proxy, maybe_evaluate
from celery.utils.time import rate as parse_rate

from celery_strategies.broker.models import TaskLimit
from celery_strategies.errors import (
    ImproperlyConfigured,
    LimitError,
    invalid_setting,
    truncate_line,
)
from celery_strategies.settings import LimitRule, parse_limit_rule, validate_name

#: The attribute of a task function or class that holds its limit declarations.
LIMITS_ATTRIBUTE = "strategies_limits"

#: Minimum ``duration`` in seconds, because running jobs are only reconciled every few seconds.
MIN_DURATION = 10

Target = TypeVar("Target")
KeyFunction: TypeAlias = Callable[..., object]


class LimitDeclaration(NamedTuple):
    """The validated arguments of one ``@limit`` decorator. A name of None means the task's name."""

    rule: LimitRule
    name: str | None = None
    key: KeyFunction | None = None
    duration_ms: float = 0


#: Declarations on lazy task proxies. Evaluating a proxy at import time would finalize its app.
_pending_declarations: list[tuple[Proxy, LimitDeclaration]] = []


def limit(
    to: int | None = None,
    *,
    rate: str | None = None,
    burst: int | None = None,
    key: KeyFunction | None = None,
    name: str | None = None,
    duration: float | None = None,
) -> Callable[[Target], Target]:
    """Limit the concurrency or rate of a task across all queues and workers.

    A task can have several limits, but only one without a ``name``.

    Args:
        to: The maximum number of running jobs.
        rate: The maximum rate of job starts, such as ``"10/s"``, ``"100/m"`` or ``"1000/h"``.
        burst: The number of jobs that may start together after an idle period. Defaults to 1.
            Requires ``rate``.
        key: A callable that receives the job's arguments and returns a string, integer or UUID.
            Each key is limited separately. Returning None exempts the job.
        name: The name of the limit; defaults to the task name. Tasks that use the same name share
            the limit and should declare the same values.
        duration: The number of seconds, at least 10, after which a running job stops counting
            against ``to``. By default a job counts until it finishes.

    Returns:
        A decorator for a task function, a task class or a task.

    Raises:
        ImproperlyConfigured: An argument is invalid, or both ``to`` and ``rate`` are missing.

    Example:
        ```python
        @app.task
        @limit(to=2, rate="100/m", key=lambda account: account)
        def sync(account): ...
        ```
    """
    return _build_decorator("limit", {"to": to, "rate": rate, "burst": burst}, key, name, duration)


def limits_concurrency(
    to: int, key: KeyFunction | None = None, duration: float | None = None, group: str | None = None
) -> Callable[[Target], Target]:
    """Limit the concurrency of a task. Equivalent to ``limit`` without a rate.

    Args:
        to: The maximum number of running jobs.
        key: A callable that receives the job's arguments. Each key is limited separately.
        duration: The number of seconds, at least 10, after which a running job stops counting.
        group: The name under which tasks share the limit, like ``name`` in ``limit``.

    Returns:
        A decorator for a task function, a task class or a task.

    Raises:
        ImproperlyConfigured: An argument is invalid.

    Example:
        ```python
        @app.task
        @limits_concurrency(to=1, key=lambda account: account, group="crm")
        def export(account): ...
        ```
    """
    return _build_decorator("limits_concurrency", {"to": to}, key, group, duration)


def get_job_limits(
    task: Task,
    configured: Mapping[str, LimitRule],
    args: Sequence[object],
    kwargs: Mapping[str, object],
) -> list[TaskLimit]:
    """Return the task limits that a job must acquire before it starts.

    Args:
        task: The job's task.
        configured: The rules in ``strategies_limits["tasks"]``, which override the decorators.
        args: The job's positional arguments, for ``key`` callables.
        kwargs: The job's keyword arguments, for ``key`` callables.

    Returns:
        The declared limits, followed by Celery's ``rate_limit`` if the task has one.

    Raises:
        LimitError: A ``key`` callable raised or returned an invalid key.
    """
    limits = []
    for declaration in _get_declarations(task, configured):
        name, key = declaration.name or task.name, None
        if declaration.key is not None:
            try:
                value = declaration.key(*args, **kwargs)
                if value is None:
                    continue
                key = validate_name(value)
            except Exception as error:
                reason = truncate_line(repr(error))
                message = f"limit {name}: cannot compute the key for task {task.name}: {reason}"
                raise LimitError(message) from error
        rule = configured.get(name, declaration.rule)
        limits.append(TaskLimit(_build_name(name, key), rule, duration_ms=declaration.duration_ms))
    rate_limit = get_rate_limit(task)
    return [*limits, rate_limit] if rate_limit.rule.interval_ms else limits


def has_limits(task: Task, configured: Mapping[str, LimitRule]) -> bool:
    """Return whether a task has a limit decorator, a configured limit or a ``rate_limit``."""
    return bool(_get_declarations(task, configured) or get_rate_limit(task).rule.interval_ms)


def get_limit_names(task: Task, configured: Mapping[str, LimitRule]) -> list[str]:
    """Return the names of a task's limits. Keyed limits end in the placeholder ``[KEY]``."""
    return [
        _build_name(declaration.name or task.name, "KEY" if declaration.key else None)
        for declaration in _get_declarations(task, configured)
    ]


def get_rate_limit(task: Task) -> TaskLimit:
    """Return Celery's ``rate_limit`` as a per-worker limit, with an interval of 0 if disabled."""
    rate = None if task.app.conf.worker_disable_rate_limits else task.rate_limit
    per_second = parse_rate(rate) if rate else 0
    rule = LimitRule(interval_ms=1000 / per_second if per_second else 0)
    return TaskLimit(f"rate of {task.name}", rule, per_worker=True)


def _build_name(name: str, key: str | None) -> str:
    """Return the full name of a limit: ``name``, or ``name[key]`` for a keyed limit."""
    return name if key is None else f"{name}[{key}]"


def _build_decorator(
    decorator_name: str,
    options: Mapping[str, object],
    key: KeyFunction | None,
    name: str | None,
    duration: float | None,
) -> Callable[[Target], Target]:
    """Validate the arguments of a limit and return a decorator that attaches it to a task."""
    if key is not None and not callable(key):
        requirement = "must be a callable that accepts the task's arguments"
        raise invalid_setting(f"{decorator_name}: key", key, requirement)
    if duration is not None and duration < MIN_DURATION:
        requirement = f"must be at least {MIN_DURATION} seconds"
        raise invalid_setting(f"{decorator_name}: duration", duration, requirement)
    try:
        name = None if name is None else validate_name(name)
    except ValueError as error:
        raise invalid_setting(f"{decorator_name}: name", name, str(error)) from None
    rule = parse_limit_rule(decorator_name, options)
    declaration = LimitDeclaration(rule, name, key, 1000 * (duration or 0))

    def decorate(target: Target) -> Target:
        """Attach the limit to a task, or to a lazy task once that exists, and return the task."""
        if isinstance(target, Proxy):
            _pending_declarations.append((target, declaration))
        elif callable(target):
            _attach_declaration(target, declaration)
        else:
            message = f"{decorator_name} must decorate a task, not {truncate_line(repr(target))}"
            raise ImproperlyConfigured(message)
        return target

    return decorate


def _get_declarations(
    task: Task, configured: Mapping[str, LimitRule]
) -> Sequence[LimitDeclaration]:
    """Return a task's declared limits, including one that exists only in the settings."""
    for proxy, pending in tuple(_pending_declarations):
        _attach_declaration(maybe_evaluate(proxy), pending)
    _pending_declarations.clear()
    declarations: Sequence[LimitDeclaration]
    declarations = getattr(task.run, LIMITS_ATTRIBUTE, None) or getattr(task, LIMITS_ATTRIBUTE, ())
    if task.name in configured and all(declaration.name for declaration in declarations):
        return (*declarations, LimitDeclaration(configured[task.name]))
    return declarations


def _attach_declaration(target: Callable[..., object], declaration: LimitDeclaration) -> None:
    """Store a declaration on a task function or class, rejecting duplicate limit names."""
    # Store it on the function, because a shared task has a separate Task instance in each app.
    function = target.run if isinstance(target, Task) else target
    function = getattr(function, "__func__", function)
    existing = vars(function).get(LIMITS_ATTRIBUTE, ())
    if any(declaration.name == other.name for other in existing):
        raise ImproperlyConfigured(
            f"{function.__qualname__} has two limits with the same name; pass a distinct name="
        )
    setattr(function, LIMITS_ATTRIBUTE, (*existing, declaration))
