"""Validators for individual settings.

A validator receives the setting's name, as the user spelled it, and the raw value. It returns the
normalized value or raises ``ImproperlyConfigured``.
"""

from __future__ import annotations

import difflib
import math
import re
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import partial
from typing import Any, get_args
from uuid import UUID

from celery.app.task import Context
from celery.utils.imports import import_from_cwd

from celery_strategies.errors import ImproperlyConfigured, invalid_setting, truncate_line
from celery_strategies.settings.models import (
    ALL_TENANTS,
    MAX_PRIORITY_LEVELS,
    MIN_HEARTBEAT_INTERVAL,
    POOLS,
    UNLIMITED,
    CheckName,
    LimitRule,
    LimitSettings,
)
from celery_strategies.strategies import STRATEGIES
from celery_strategies.utils import is_number, to_seconds
from celery_strategies.values import to_plain

type Validator = Callable[[str, object], object]

#: Names of tenants, groups and limits become part of Redis keys, so their size is bounded.
MAX_NAME_BYTES = 512

#: A custom header with one of these names, or with that of an attribute of a task's request, would
#: alter the task or be dropped on retry.
RESERVED_HEADERS = {"argsrepr", "compression", "kwargsrepr", "lang", "meth", "task"}

CONCURRENCY_RULE = "an integer of at least 1, or a percentage up to 100 such as '75%'"
RATE_UNITS_MS = {"s": 1000, "m": 60_000, "h": 3_600_000, "d": 86_400_000}


def validate_name(value: object) -> str:
    """Validate the name of a tenant, group, queue or limit.

    Args:
        value: A string, an integer or a UUID.

    Returns:
        The name as a plain string.

    Raises:
        ValueError: The name is invalid. The message is the requirement, such as "must not be
            empty", so that the caller can prepend the subject.
    """
    value = to_plain(value)
    if isinstance(value, bool) or not isinstance(value, str | int | UUID):
        raise ValueError("must be a string, an integer or a UUID")
    name = str(value)
    if not name or "\0" in name or "\n" in name:
        raise ValueError("must not be empty or contain a line break or a NUL character")
    if len(name.encode()) > MAX_NAME_BYTES:
        raise ValueError(f"must be at most {MAX_NAME_BYTES} bytes long in UTF-8")
    return name


def validate_partition_name(setting: str, name: object) -> str:
    """Return a partition's name. Raise ImproperlyConfigured if it cannot be part of a hash tag and of a label."""
    if not isinstance(name, str) or not re.fullmatch(r"[A-Za-z0-9_.-]{1,64}", name):
        rule = "must be a name of 1 to 64 letters, digits, dots, hyphens or underscores"
        raise invalid_setting(setting, name, rule)
    return name


def parse_concurrency(value: object) -> LimitRule:
    """Parse a number of jobs such as ``5``, or a percentage of a queue's slots such as ``"75%"``.

    Raises:
        ValueError: The value is neither. The message is ``CONCURRENCY_RULE``.
    """
    if isinstance(value, int) and not isinstance(value, bool) and value >= 1:
        return LimitRule(concurrency=int(value))
    match = isinstance(value, str) and re.fullmatch(r"([0-9]{1,3}(?:\.[0-9]{1,6})?)%", value)
    if match and 0 < float(match[1]) <= 100:
        return LimitRule(percent=float(match[1]))
    raise ValueError(CONCURRENCY_RULE)


def parse_limit_rule(
    setting: str, options: Mapping[str, object], *, is_for_task: bool = False
) -> LimitRule:
    """Parse limit options such as ``{"to": 5, "rate": "100/m", "burst": 10}``.

    Args:
        setting: The source of the options, used as the prefix of error messages.
        options: Any of ``to``, ``rate`` and ``burst``. A value of None counts as missing, and
            ``"unlimited"`` lifts ``to`` or ``rate``.
        is_for_task: Whether the rule is that of a task limit, for which ``to`` cannot be a percentage.

    Returns:
        The rule, with the rate converted to an interval in milliseconds.

    Raises:
        ImproperlyConfigured: An option is invalid, or both ``to`` and ``rate`` are missing.
    """
    rule = parse_limit_parts(setting, options, is_for_task=is_for_task)
    if rule.burst and not rule.interval_ms:
        raise invalid_setting(f"{setting}: burst", rule.burst, "requires a rate")
    if rule == LimitRule():
        raise invalid_setting(f"{setting}: to", None, "must be set if there is no rate")
    return rule


def parse_limit_parts(
    setting: str, options: Mapping[str, object], *, is_for_task: bool
) -> LimitRule:
    """Parse the options of ``parse_limit_rule``, without requiring that they make a rule on their own."""
    options = to_plain(options)
    lifts_concurrency = options.get("to") == UNLIMITED
    lifts_rate = options.get("rate") == UNLIMITED
    to = None if lifts_concurrency else options.get("to")
    rate = None if lifts_rate else options.get("rate")
    burst = options.get("burst")
    if is_for_task and to is not None and not str(to).endswith("%"):
        _validate_integer(f"{setting}: to", to, minimum=1)
    try:
        rule = LimitRule() if to is None else parse_concurrency(to)
    except ValueError as error:
        raise invalid_setting(f"{setting}: to", to, f"must be {error}") from None
    if is_for_task and rule.percent is not None:
        requirement = (
            "must be an integer for a task, whose limit spans all queues. For a percentage of the slots, "
            "route the task to a queue of its own and limit that queue"
        )
        raise invalid_setting(f"{setting}: to", f"{rule.percent:g}%", requirement)
    return rule._replace(
        interval_ms=0 if rate is None else _parse_interval_ms(f"{setting}: rate", rate),
        burst=None if burst is None else _validate_integer(f"{setting}: burst", burst, minimum=1),
        lifts_concurrency=lifts_concurrency,
        lifts_rate=lifts_rate,
    )


def _parse_interval_ms(setting: str, rate: object) -> float:
    """Convert a rate such as ``"100/m"`` to the milliseconds between two job starts."""
    match = re.fullmatch(r"(\d{1,15}(?:\.\d+)?)/(\d{1,6}(?:\.\d+)?)?([smhd])", str(rate))
    if match is None or not float(match[1]) or not float(match[2] or 1):
        requirement = "must be a rate such as '10/s', '100/m', '5/h', '1000/d' or '100/10s'"
        raise invalid_setting(setting, rate, requirement)
    return float(match[2] or 1) * RATE_UNITS_MS[match[3]] / float(match[1])


def get_period_ms(rate: object) -> float:
    """Return the period of a valid rate in milliseconds: 10,000 for ``"100/10s"``."""
    return _parse_interval_ms("rate", f"1/{str(rate).partition('/')[2]}")


def _validate_integer(setting: str, value: object, minimum: int, maximum: float = math.inf) -> int:
    """Require an integer within inclusive bounds."""
    if isinstance(value, bool) or not isinstance(value, int) or not minimum <= value <= maximum:
        bounds = f"from {minimum} to {maximum}" if maximum < math.inf else f"of at least {minimum}"
        raise invalid_setting(setting, value, f"must be an integer {bounds}")
    return int(value)


def _validate_seconds(setting: str, value: object, minimum: float, maximum: float) -> float:
    """Require a duration in seconds within inclusive bounds."""
    if is_number(seconds := to_seconds(value)) and minimum <= seconds <= maximum:
        return float(seconds)
    requirement = f"must be a number of seconds from {minimum} to {maximum}"
    raise invalid_setting(setting, value, requirement)


def validate_time_slice(setting: str, value: object) -> float:
    """Require a number of seconds of at least 0. With infinity, a job never yields."""
    if is_number(seconds := to_seconds(value)) and seconds >= 0:
        return float(seconds)
    raise invalid_setting(setting, value, "must be a number of seconds of at least 0, or math.inf")


def _validate_boolean(setting: str, value: object) -> bool:
    """Require True or False; other truthy values, such as the string "false", are rejected."""
    if not isinstance(value, bool):
        raise invalid_setting(setting, value, "must be True or False")
    return value


def _validate_choice(setting: str, value: object, choices: Sequence[str]) -> str:
    """Return the matching choice, ignoring case and separators: ``MaxLen`` matches ``max_len``."""
    normalized = re.sub("[-_ ]", "", value).lower() if isinstance(value, str) else None
    for choice in choices:
        if normalized == choice.replace("_", ""):
            return choice
    raise invalid_setting(setting, value, f"must be one of {', '.join(choices)}")


def _validate_entry_name(setting: str, value: object, kind: str) -> str:
    """Validate a name inside a setting; ``kind`` ("queue", "tenant", "task") is for the error."""
    try:
        return validate_name(value)
    except ValueError as error:
        raise invalid_setting(setting, value, f"the name of a {kind} {error}") from None


def _validate_queue_names(setting: str, value: object) -> tuple[str, ...]:
    """Require a collection of queue names; a single string is rejected."""
    if not isinstance(value, (list, tuple, set, frozenset)):
        raise invalid_setting(setting, value, "must be a list of queue names")
    return tuple(_validate_entry_name(setting, queue, "queue") for queue in value)


def _validate_check_names(setting: str, value: object) -> tuple[str, ...]:
    """Require a collection of the names that ``doctor`` prints before its findings."""
    if not isinstance(value, (list, tuple, set, frozenset)):
        raise invalid_setting(setting, value, "must be a list of names of checks")
    for name in value:
        if name not in (known := get_args(CheckName)):
            raise invalid_setting(setting, name, f"each name must be one of {', '.join(known)}")
    return tuple(value)


def _validate_integer_per_queue(
    setting: str, value: Any, minimum: int, maximum: float
) -> dict[str, int]:
    """Require a dict, or a list of pairs, that maps queue names to bounded integers."""
    try:
        entries = dict(value)
    except TypeError, ValueError:
        raise invalid_setting(setting, value, "must be a dict of names and integers") from None
    validated = {}
    for queue, number in entries.items():
        name = _validate_entry_name(setting, queue, "queue")
        validated[name] = _validate_integer(f"{setting}[{queue!r}]", number, minimum, maximum)
    return validated


def _validate_count_for_queues(
    setting: str, value: object, maximum: float = math.inf
) -> int | dict[str, int]:
    """Require one positive integer for all queues, or a dict with one per queue."""
    if isinstance(value, Mapping):
        return _validate_integer_per_queue(setting, value, 1, maximum)
    try:
        return _validate_integer(setting, value, 1, maximum)
    except ImproperlyConfigured as error:
        raise ImproperlyConfigured(f"{error.message}, or a dict with one for each queue") from None


def _validate_header_name(setting: str, value: object) -> str:
    """Require a header name that is not part of Celery's task protocol."""
    if not isinstance(value, str) or not value or value in {*RESERVED_HEADERS, *vars(Context)}:
        requirement = "must be the name of a header that Celery does not use"
        raise invalid_setting(setting, value, requirement)
    return value


def _resolve_callable(setting: str, value: object) -> Callable[..., object]:
    """Return a callable, importing it first if ``value`` is an import path."""
    resolved = value
    if isinstance(value, str) and re.search("[.:]", value):
        module, _, name = value.replace(":", ".").rpartition(".")
        try:
            # Search the working directory as well, as Celery does for its `imports` setting.
            resolved = getattr(import_from_cwd(module), name)
        except Exception as error:
            reason = truncate_line(f"{type(error).__name__}: {error}")
            raise invalid_setting(setting, value, f"cannot be imported: {reason}") from error
    if not callable(resolved):
        requirement = "must be a callable or an import path such as 'proj.module:function'"
        raise invalid_setting(setting, value, requirement)
    return resolved


def _validate_fair_share(setting: str, value: object) -> object:
    """Return True, or a callable, which may be given by its import path."""
    try:
        return value is True or _resolve_callable(setting, value)
    except ImproperlyConfigured as error:
        if error.__cause__:  # The path cannot be imported.
            raise
        raise ImproperlyConfigured(f"{error.message}, or True or False") from None


def _validate_strategy(setting: str, value: object) -> object:
    """Return the name of a built-in strategy, or a callable, which may be given by its import path."""
    if callable(value) or (isinstance(value, str) and re.fullmatch(r"\w+([.:]\w+)+", value)):
        return _resolve_callable(setting, value)
    try:
        return _validate_choice(setting, value, STRATEGIES)
    except ImproperlyConfigured as error:
        raise ImproperlyConfigured(f"{error.message}, or a callable or its import path") from None


def _parse_limits(setting: str, value: object) -> LimitSettings:
    """Parse the value of ``strategies_limits``."""
    if not isinstance(value, Mapping):
        requirement = "must be a dict such as {'tenants': {'*': {'to': 5}}}"
        raise invalid_setting(setting, value, requirement)
    _reject_unknown_keys(setting, value, ("tasks", "tenants", "queues"))
    tasks = _parse_limit_section(f"{setting}['tasks']", value.get("tasks", {}), "task")
    tenants = _parse_limit_section(f"{setting}['tenants']", value.get("tenants", {}), "tenant")
    queues = _parse_limit_section(f"{setting}['queues']", value.get("queues", {}), "queue")
    tenant_default = tenants.pop(ALL_TENANTS, None)
    per_tenant = {
        validate_name(name): _validate_boolean(
            f"{setting}['tasks'][{name!r}]: per_tenant", options["per_tenant"]
        )
        for name, options in value.get("tasks", {}).items()
        if "per_tenant" in options
    }
    periods_ms = {
        validate_name(name): get_period_ms(options["rate"])
        for name, options in value.get("tasks", {}).items()
        if tasks[validate_name(name)].interval_ms
    }
    return LimitSettings(tasks, tenants, queues, tenant_default, per_tenant, periods_ms)


def _parse_limit_section(setting: str, section: object, kind: str) -> dict[str, LimitRule]:
    """Parse the task, tenant or queue section of ``strategies_limits`` into rules by name."""
    if not isinstance(section, Mapping):
        raise invalid_setting(setting, section, "must be a dict of names and limits")
    rules = {}
    allowed = ("to", "rate", "burst", "per_tenant") if kind == "task" else ("to", "rate", "burst")
    for name, options in section.items():
        entry = f"{setting}[{name!r}]"
        if not isinstance(options, Mapping):
            requirement = "must be a dict such as {'to': 5, 'rate': '100/m'}"
            raise invalid_setting(entry, options, requirement)
        _reject_unknown_keys(entry, options, allowed)
        rule = parse_limit_rule(entry, options, is_for_task=kind == "task")
        rules[_validate_entry_name(setting, name, kind)] = rule
    return rules


def _reject_unknown_keys(setting: str, keys: Iterable[object], allowed: Sequence[str]) -> None:
    """Raise ImproperlyConfigured, with a suggestion, for the first key that is not allowed."""
    for key in keys:
        if key not in allowed:
            close = difflib.get_close_matches(str(key), allowed, n=1)
            hint = f"did you mean {close[0]!r}?" if close else f"valid keys: {', '.join(allowed)}"
            raise ImproperlyConfigured(f"{setting} has an unknown key {key!r}; {hint}")


#: The validator for each field of ``Settings``.
VALIDATORS: dict[str, Validator] = {
    "strategy": _validate_strategy,
    "ranks": partial(_validate_integer_per_queue, minimum=-(10**15), maximum=10**15),
    "priority_levels": partial(_validate_count_for_queues, maximum=MAX_PRIORITY_LEVELS),
    "default_priority": partial(_validate_integer, minimum=0, maximum=MAX_PRIORITY_LEVELS - 1),
    "priority_across_queues": _validate_boolean,
    "pool": partial(_validate_choice, choices=tuple(POOLS)),
    "polling_interval": partial(_validate_seconds, minimum=0.001, maximum=60),
    "single_active_consumer": _validate_queue_names,
    "stop_at_failure": _validate_queue_names,
    "consumer_priority": partial(_validate_integer, minimum=-(10**6), maximum=10**6),
    "partition": validate_partition_name,
    "max_deliveries": partial(_validate_integer, minimum=0),
    "lease": partial(_validate_seconds, minimum=2, maximum=3600),
    "heartbeat_interval": partial(_validate_seconds, minimum=MIN_HEARTBEAT_INTERVAL, maximum=10),
    "lost_job_grace": partial(_validate_seconds, minimum=0, maximum=86400),
    "unknown_task_grace": partial(_validate_seconds, minimum=0, maximum=86400),
    "history": partial(_validate_integer, minimum=0, maximum=10**9),
    "sentinel_pause": _validate_boolean,
    "time_slice": validate_time_slice,
    "fair_share": _validate_fair_share,
    "fair_share_by": partial(_validate_choice, choices=("jobs", "time")),
    "fair_share_exclude": _validate_queue_names,
    "fair_key_header": _validate_header_name,
    "fair_weight_header": _validate_header_name,
    "fair_concurrency_header": _validate_header_name,
    "event_fair_share": _resolve_callable,
    "limits": _parse_limits,
    "max_backlog": _validate_count_for_queues,
    "group_mode": partial(_validate_choice, choices=("fifo",)),
    "group_key": _resolve_callable,
    "group_key_header": _validate_header_name,
    "strict": _validate_boolean,
    "silenced_checks": _validate_check_names,
}
