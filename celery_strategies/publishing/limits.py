"""Declare limits on tasks, and determine which limits apply to a job.

Task limits come from the ``@limit`` decorator, ``strategies_limits["tasks"]`` and Celery's
``rate_limit``. The broker's scripts enforce them across all workers.
"""

from __future__ import annotations

import math
import re
from collections.abc import Callable, Mapping, Sequence
from datetime import timedelta
from decimal import Decimal
from numbers import Real
from typing import NamedTuple

from celery import Celery, Task
from celery.utils.time import rate as parse_rate

from celery_strategies.broker.models import TaskLimit
from celery_strategies.errors import LimitError, invalid_setting, truncate_line
from celery_strategies.publishing.declarations import LIMITS, Declaration, get_declared
from celery_strategies.settings import (
    LimitRule,
    LimitSettings,
    Settings,
    get_period_ms,
    parse_limit_rule,
    validate_name,
)
from celery_strategies.utils import to_seconds
from celery_strategies.values import get_task_name, to_plain

#: Minimum ``duration`` in seconds, because a heartbeat notices its end, and those may be as far apart.
MIN_DURATION = 10

MAX_COST = 10**12
COST_RULE = "a number from 0 to 10**12"
#: Beyond the burst, one job may use what its rate allows in this time, or in the rate's own period if that is longer.
MIN_COST_PERIOD_MS = 3_600_000

type KeyFunction = Callable[..., object]
type Cost = float | Callable[..., float]


class LimitArguments(NamedTuple):
    """The validated arguments of one ``@limit`` decorator. A name of None means the task's name."""

    rule: LimitRule
    name: str | None = None
    key: KeyFunction | None = None
    duration_ms: float = 0
    cost: Cost | None = None
    per_tenant: bool = False
    #: That of the rate, such as a day for ``"1000/d"``.
    period_ms: float = 0


def limit[Target](
    to: int | None = None,
    *,
    rate: str | None = None,
    burst: int | None = None,
    key: KeyFunction | None = None,
    per_tenant: bool = False,
    name: str | None = None,
    duration: float | timedelta | None = None,
    cost: Cost | None = None,
) -> Callable[[Target], Target]:
    """Limit the concurrency or rate of a task across all queues and workers.

    A task can have several limits, but only one without a ``name``.

    Args:
        to: The maximum number of running jobs. Only the limit of a queue or a tenant can be a percentage.
        rate: The maximum rate of job starts, such as ``"10/s"``, ``"100/m"``, ``"500/h"``,
            ``"1000/d"`` or ``"100/10s"``.
        burst: The number of jobs that may start together after an idle period. Defaults to 1.
            Requires ``rate``.
        key: A callable that receives the job's arguments and returns a string, integer or UUID.
            Each key is limited separately. Returning None exempts the job.
        per_tenant: Whether each tenant is limited separately, and with ``key``, each key of each
            tenant. Jobs without a tenant share one limit. Requires ``strategies_fair_share``.
        name: The name of the limit; defaults to the task name. Tasks that use the same name share
            the limit and should declare the same values.
        duration: The number of seconds, at least 10, after which a running job stops counting
            against ``to``. By default a job counts until it finishes.
        cost: How many units of ``rate`` and ``burst`` a job uses, instead of one: a number, or a
            callable that receives the job's arguments. A job starts when one unit is
            available, and later jobs wait for the rest. ``settle_cost`` corrects an estimate.
            A job fails if the callable returns more than the burst plus an hour of the rate, or
            plus the rate's whole period if that is longer.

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
    return _build_decorator(
        "limit",
        {"to": to, "rate": rate, "burst": burst},
        key,
        name,
        duration,
        cost,
        per_tenant=per_tenant,
    )


def limits_concurrency[Target](
    to: int,
    key: KeyFunction | None = None,
    duration: float | timedelta | None = None,
    group: str | None = None,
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


class JobLimitError(LimitError):
    """An error whose message may quote a job's arguments. Its *summary* does not."""

    def __init__(self, message: str, summary: str = "") -> None:
        super().__init__(message)
        self.summary = summary


def get_job_limits(
    task: Task,
    configured: LimitSettings,
    args: Sequence[object],
    kwargs: Mapping[str, object],
    tenant: str | None = None,
) -> list[TaskLimit]:
    """Return the limits that a job must acquire before it starts: the declared ones, and then Celery's ``rate_limit``.

    *configured* is ``strategies_limits``, whose rules for tasks replace the parts of a decorator that they name.

    Raises:
        LimitError: A ``key`` or ``cost`` callable raised, or returned an invalid value or too high a cost.
    """
    limits = []
    for declaration in _get_declarations(task, configured):
        name = _get_name(declaration, task)
        key = None
        part = "key"
        try:
            if declaration.key is not None:
                if (value := to_plain(declaration.key(*args, **kwargs))) is None:
                    continue
                key = validate_name(value)
            part = "cost"
            cost = _get_cost(declaration, args, kwargs)
        except Exception as error:
            problem = f"limit {name}: cannot compute the {part} for task {task.name}"
            raise JobLimitError(
                f"{problem}: {truncate_line(repr(error))}", f"{problem}: {type(error).__name__}"
            ) from error
        rule = _configure(declaration.rule, configured.tasks.get(name))
        period_ms = configured.periods_ms.get(name, declaration.period_ms)
        job_limit = TaskLimit(
            _build_name(name, (tenant or "") if declaration.per_tenant else None, key),
            rule,
            duration_ms=declaration.duration_ms,
            cost=cost,
            max_cost=_get_max_cost(declaration.cost, rule, period_ms),
        )
        _check_cost(job_limit, cost or 0)
        limits.append(job_limit)
    rate_limit = get_rate_limit(task)
    return [*limits, rate_limit] if rate_limit.rule.interval_ms else limits


def _check_cost(job_limit: TaskLimit, cost: float) -> None:
    """Raise LimitError for a cost whose debt would close a rate to all other jobs for too long."""
    if cost > job_limit.max_cost:
        cure = (
            f"One job may cost at most {job_limit.max_cost:,.15g}: "
            "split the job, or raise the declared rate or burst"
        )
        raise JobLimitError(
            f"limit {job_limit.name}: the cost {cost:,.15g} is out of proportion to the rate. {cure}",
            f"the job's cost is out of proportion to a rate. {cure}",
        )


def _get_max_cost(cost: Cost | None, rule: LimitRule, period_ms: float) -> float:
    """Return the highest cost of one job. A fixed cost is always allowed, since no caller has chosen it."""
    if cost is None or not rule.interval_ms:
        return math.inf
    bound = (rule.burst or 1) + round(max(MIN_COST_PERIOD_MS, period_ms) / rule.interval_ms)
    return bound if callable(cost) else max(bound, float(cost))


def get_cost_limit_name(task: Task, name: str | None) -> str:
    """Return the name of a task's limit with a cost, by default its only one. Raise LimitError if there is none."""
    declarations: Sequence[LimitArguments] = get_declared(task, LIMITS)
    names = sorted(
        _get_name(declaration, task) for declaration in declarations if declaration.cost is not None
    )
    if not names:
        raise LimitError(f"settle_cost: task {task.name} has no limit with a cost")
    if name is None and len(names) == 1:
        return names[0]
    if name is None or name not in names:
        rule = f"must name a limit of task {task.name} that has a cost: {', '.join(names)}"
        raise LimitError(f"settle_cost: limit = {name!r}: {rule}")
    return name


def has_limits(task: Task, configured: LimitSettings) -> bool:
    """Return whether a task has a limit decorator, a configured limit or a ``rate_limit``."""
    return bool(_get_declarations(task, configured) or get_rate_limit(task).rule.interval_ms)


def has_lock(task: Task, configured: LimitSettings) -> bool:
    """Return whether one of a task's limits lets only one job run at a time."""
    return any(
        _configure(declaration.rule, configured.tasks.get(_get_name(declaration, task))).concurrency
        == 1
        for declaration in _get_declarations(task, configured)
    )


def get_limit_names(task: Task, configured: LimitSettings) -> list[str]:
    """Return the names of a task's limits. They have the placeholders ``[TENANT]`` and ``[KEY]``."""
    return [
        _build_name(
            _get_name(declaration, task),
            "TENANT" if declaration.per_tenant else None,
            "KEY" if declaration.key else None,
        )
        for declaration in _get_declarations(task, configured)
    ]


def matches_limit_name(name: str, template: str) -> bool:
    """Return whether a limit's name fits one that ``get_limit_names`` has returned."""
    pattern = re.escape(template).replace(r"\[TENANT\]", r"\[.*\]").replace(r"\[KEY\]", r"\[.+\]")
    return re.fullmatch(pattern, name) is not None


def find_declared_rule(app: Celery, configured: LimitSettings, name: str) -> LimitRule | None:
    """Return the rule that the imported tasks and the settings give a task limit, or None if no task has the limit."""
    for task in list(app.tasks.values()):
        declarations = _get_declarations(task, configured)
        for declaration, template in zip(
            declarations, get_limit_names(task, configured), strict=True
        ):
            if matches_limit_name(name, template):
                return _configure(
                    declaration.rule, configured.tasks.get(_get_name(declaration, task))
                )
    return None


def validate_limits(task: Task, settings: Settings) -> None:
    """Raise ImproperlyConfigured for a limit for each tenant where jobs have no tenants, and would all share it."""
    if not settings.fair_share and any(
        declaration.per_tenant for declaration in _get_declarations(task, settings.limits)
    ):
        raise invalid_setting(
            f"limit of task {task.name}: per_tenant", True, "requires strategies_fair_share"
        )


def get_rate_limit(task: Task) -> TaskLimit:
    """Return Celery's ``rate_limit`` as a per-worker limit, with an interval of 0 if disabled."""
    rate = None if task.app.conf.worker_disable_rate_limits else to_plain(task.rate_limit)
    per_second = parse_rate(rate) if rate else 0
    rule = LimitRule(interval_ms=1000 / per_second if per_second else 0)
    return TaskLimit(f"rate of {get_task_name(task)}", rule, per_worker=True)


def _get_name(declaration: LimitArguments, task: Task) -> str:
    """Return the name of a task's limit, without a tenant and a key."""
    return declaration.name or get_task_name(task)


def _configure(rule: LimitRule, entry: LimitRule | None) -> LimitRule:
    """Return the rule of a decorator with the arguments that its entry in the settings gives it."""
    if entry is None:
        return rule
    return LimitRule(
        concurrency=None if entry.lifts_concurrency else entry.concurrency or rule.concurrency,
        interval_ms=0 if entry.lifts_rate else entry.interval_ms or rule.interval_ms,
        burst=entry.burst or rule.burst,
    )


def _build_name(name: str, tenant: str | None, key: str | None) -> str:
    """Return the full name of a limit, such as ``name``, ``name[key]`` or ``name[tenant][key]``."""
    if tenant is not None:
        # Without the escapes, a tenant named "a][b" could use up a limit of the tenant "a".
        name += "[" + tenant.replace("\\", "\\\\").replace("]", "\\]") + "]"
    return name if key is None else f"{name}[{key}]"


def _build_decorator[Target](
    decorator_name: str,
    options: Mapping[str, object],
    key: KeyFunction | None,
    name: str | None,
    duration: float | timedelta | None,
    cost: Cost | None = None,
    *,
    per_tenant: object = False,
) -> Callable[[Target], Target]:
    """Validate the arguments of a limit and return a decorator that attaches it to a task."""
    options, duration, cost, per_tenant = to_plain((options, duration, cost, per_tenant))
    if not isinstance(per_tenant, bool):
        raise invalid_setting(f"{decorator_name}: per_tenant", per_tenant, "must be True or False")
    if key is not None and not callable(key):
        requirement = "must be a callable that accepts the task's arguments"
        raise invalid_setting(f"{decorator_name}: key", key, requirement)
    seconds = 0 if duration is None else to_seconds(duration)
    if duration is not None and seconds < MIN_DURATION:
        requirement = f"must be at least {MIN_DURATION} seconds"
        raise invalid_setting(f"{decorator_name}: duration", duration, requirement)
    try:
        name = None if name is None else validate_name(name)
    except ValueError as error:
        raise invalid_setting(f"{decorator_name}: name", name, str(error)) from None
    rule = parse_limit_rule(decorator_name, options, is_for_task=True)
    if cost is not None and not rule.interval_ms:
        raise invalid_setting(f"{decorator_name}: cost", cost, "requires a rate")
    if cost is not None and not callable(cost) and not is_valid_cost(cost):
        raise invalid_setting(
            f"{decorator_name}: cost", cost, f"must be a callable, or {COST_RULE}"
        )
    period_ms = 0 if cost is None else get_period_ms(options["rate"])
    declaration = LimitArguments(rule, name, key, 1000 * seconds, cost, per_tenant, period_ms)
    return Declaration(decorator_name, LIMITS, declaration, {"key": key, "cost": cost}, name)


def is_valid_cost(cost: object) -> bool:
    """Return whether a value meets ``COST_RULE``."""
    if isinstance(cost, bool) or not isinstance(cost, Real | Decimal):
        return False
    return 0 <= float(cost) <= MAX_COST


def _get_cost(
    declaration: LimitArguments, args: Sequence[object], kwargs: Mapping[str, object]
) -> float | None:
    """Return the cost of a job, or None if its limit has no costs. Raise ValueError for an invalid one."""
    cost = declaration.cost
    if callable(cost):
        cost = to_plain(cost(*args, **kwargs))
    if declaration.cost is None:
        return None
    if cost is None or not is_valid_cost(cost):
        raise ValueError(f"the cost {cost!r} is not {COST_RULE}")
    return float(cost)


def _get_declarations(task: Task, configured: LimitSettings) -> Sequence[LimitArguments]:
    """Return a task's declared limits, including one that exists only in the settings."""
    declarations: Sequence[LimitArguments] = get_declared(task, LIMITS)
    if task.name in configured.tasks and all(declaration.name for declaration in declarations):
        declarations = (*declarations, LimitArguments(configured.tasks[task.name]))
    if not configured.per_tenant:
        return declarations
    return [
        declaration._replace(
            per_tenant=configured.per_tenant.get(
                _get_name(declaration, task), declaration.per_tenant
            )
        )
        for declaration in declarations
    ]
