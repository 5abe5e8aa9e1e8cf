"""Own the limits that a task has by itself: those of its decorators, and Celery's ``rate_limit``.

Here they are only read from the task. Redis keeps them, for all workers together, and gives the place of a worker that
died back within seconds.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple, TypeVar

from celery import Task
from celery.local import Proxy, maybe_evaluate
from celery.utils.time import rate as jobs_a_second

from celery_strategies.broker.keys import Limit
from celery_strategies.errors import ImproperlyConfigured, LimitError, invalid, one_line
from celery_strategies.settings import check_name, read_limit

#: Where a task, its class or its function carries its rules.
ATTRIBUTE = "strategies_limits"
#: Shortest ``duration``, in seconds: counts are checked every few seconds.
SHORTEST = 10

Target = TypeVar("Target")
Key = Callable[..., object]


class Rule(NamedTuple):
    """One limit, as a decorator has it."""

    #: What all jobs of a name share; None: the name of the task.
    name: str | None
    #: See :func:`~celery_strategies.settings.read_limit`.
    numbers: Mapping[str, float]
    key: Key | None
    duration: float


#: Decorated tasks that do not exist yet: to look at one would make it, and its app, too early.
_lazy_tasks: list[tuple[Any, Rule]] = []


def limit(
    to: int | None = None,
    *,
    rate: str | None = None,
    burst: int | None = None,
    key: Key | None = None,
    name: str | None = None,
    duration: float | None = None,
) -> Callable[[Target], Target]:
    """Limit a task over all queues and workers: so many jobs at once, so many a second, or both.

    Decorates a function below ``@app.task`` or ``@shared_task``, a task class, or a task. All but the first limit of a
    task need a name.

    Args:
        to: How many jobs may run at once.
        rate: How many may start, as in ``"10/s"``, ``"100/m"`` or ``"1000/h"``.
        burst: How many of these may start together after a quiet time; 1 without it.
        key: Gets the arguments of a job. Only jobs for which it returns the same string or integer count together.
            None: this job has no limit.
        name: Tasks with the same name share the limit. Its numbers should then be the same everywhere.
        duration: Seconds, at least 10. A job that runs for longer does not count any more.

    Raises:
        ImproperlyConfigured: an argument breaks the rules.
    """
    return _limit("limit", {"to": to, "rate": rate, "burst": burst}, key, name, duration)


def limits_concurrency(
    to: int, key: Key | None = None, duration: float | None = None, group: str | None = None
) -> Callable[[Target], Target]:
    """Do what :func:`limit` does, under another name. *group* is its ``name``."""
    return _limit("limits_concurrency", {"to": to}, key, group, duration)


def limits_of(
    task: Any,
    said: Mapping[str, Mapping[str, float]],
    args: Sequence[Any],
    kwargs: Mapping[str, Any],
) -> list[Limit]:
    """Return the limits of a job of *task* with these arguments.

    *said* are the rules of ``strategies_limits["tasks"]``, which win over those in the code. Raises LimitError if the
    key of the job cannot be told.
    """
    limits = []
    for rule in _rules_of(task, said):
        limited = rule.name or task.name
        try:
            key = rule.key and check_key(rule.key(*args, **kwargs))
        except Exception as error:
            problem = f"the key of a job of {task.name} is unknown: {one_line(repr(error))}"
            raise LimitError(f"limit {limited}: {problem}") from error
        if rule.key is None or key is not None:
            name = f"{limited}[{key}]" if rule.key else limited
            numbers: Any = said.get(limited, rule.numbers)
            limits.append(Limit(name, **numbers, duration=rule.duration))
    rate_limit = rate_limit_of(task)
    return [*limits, rate_limit] if rate_limit.every else limits


def has_limits(task: Any, said: Mapping[str, Any]) -> bool:
    """Whether a job of *task* may have to wait for others."""
    return bool(_rules_of(task, said) or rate_limit_of(task).every)


def names_of(task: Any, said: Mapping[str, Any]) -> list[str]:
    """Return the names of a task's limits. In those with a key, ``[KEY]`` stands for what it returns."""
    return [
        f"{rule.name or task.name}{'[KEY]' if rule.key else ''}" for rule in _rules_of(task, said)
    ]


def rate_limit_of(task: Any) -> Limit:
    """Return Celery's ``rate_limit`` of a task, which holds for each worker that reads its queue."""
    a_second = 0 if task.app.conf.worker_disable_rate_limits else jobs_a_second(task.rate_limit)
    every = 1000 / a_second if a_second else 0
    return Limit(f"rate of {task.name}", every=every, per_worker=True)


def check_key(value: object) -> str | None:
    """Return what a key function has returned as a name."""
    return None if value is None else check_name(value)


def _limit(
    function: str,
    numbers: Mapping[str, Any],
    key: Key | None,
    name: str | None,
    duration: float | None,
) -> Callable[[Target], Target]:
    if key is not None and not callable(key):
        raise invalid(
            f"{function}: key", key, "must be a callable that gets the arguments of a job"
        )
    if duration is not None and duration < SHORTEST:
        raise invalid(f"{function}: duration", duration, f"must be at least {SHORTEST} seconds")
    try:
        name = None if name is None else check_name(name)
    except ValueError as error:
        raise invalid(f"{function}: name", name, str(error)) from None
    rule = Rule(name, read_limit(function, numbers), key, 1000 * (duration or 0))

    def decorate(target: Target) -> Target:
        if isinstance(target, Proxy):
            _lazy_tasks.append((target, rule))
        elif callable(target):
            _mark(target, rule)
        else:
            raise ImproperlyConfigured(f"{function} decorates a task, not {one_line(repr(target))}")
        return target

    return decorate


def _rules_of(task: Any, said: Mapping[str, Any]) -> Sequence[Rule]:
    for lazy_task, rule in tuple(_lazy_tasks):
        _mark(maybe_evaluate(lazy_task), rule)
    _lazy_tasks.clear()
    rules: Sequence[Rule] = getattr(task.run, ATTRIBUTE, None) or getattr(task, ATTRIBUTE, ())
    if task.name in said and all(rule.name for rule in rules):
        return (*rules, Rule(None, {}, None, 0))
    return rules


def _mark(target: Any, rule: Rule) -> None:
    # A shared task has an object for each app, and one function.
    function = target.run if isinstance(target, Task) else target
    function = getattr(function, "__func__", function)
    others = vars(function).get(ATTRIBUTE, ())
    if any(rule.name == other.name for other in others):
        raise ImproperlyConfigured(
            f"{function.__qualname__} has two limits: the second needs a name"
        )
    setattr(function, ATTRIBUTE, (*others, rule))
