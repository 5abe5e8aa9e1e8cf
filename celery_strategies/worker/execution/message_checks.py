"""Warn about jobs whose priority, tenant, group or backlog limit has no effect, because of a mistake in the app.

Each mistake is logged once for each worker. The checks read only the message, and never change what happens to a job.
"""

from __future__ import annotations

from bisect import bisect
from collections.abc import Mapping
from decimal import Decimal
from enum import IntFlag, auto
from functools import cached_property
from typing import Any
from uuid import UUID

from celery import Celery
from celery.utils.log import get_logger

from celery_strategies.broker.constants import SENT_AT_HEADER, SENT_AT_PROPERTY
from celery_strategies.consumer.context import SlotContext
from celery_strategies.errors import truncate_line
from celery_strategies.publishing.second_apps import find_second_apps
from celery_strategies.settings import DEFAULT_PRIORITY_STEPS, CheckName
from celery_strategies.settings.loader import spell_key
from celery_strategies.utils import is_number

logger = get_logger(__name__)

LOAD_THE_PACKAGE = (
    "Call celery_strategies.setup() where the app is created, or put `import celery_strategies` in your "
    "celeryconfig, with `# noqa: F401` for linters: producers do not load CELERY_IMPORTS"
)
EITHER_TENANTS_OR_GROUPS = (
    "Groups and fair share exclude each other. "
    "To keep each tenant's order, use fair share with a single active consumer"
)


class Mistake(IntFlag):
    """The bits of ``WorkerState.logged_mistakes``."""

    PACKAGE_NOT_LOADED = auto()
    BACKLOG_LIMIT_SKIPPED = auto()
    PRIORITY_BEYOND_LEVELS = auto()
    PRIORITY_WITHOUT_LEVELS = auto()
    FAIR_SHARE_OFF = auto()
    GROUPS_OFF = auto()
    OPTION_FOR_HEADER = auto()
    MISSPELT_HEADER = auto()
    UNUSABLE_NAME = auto()
    UNUSABLE_WEIGHT = auto()


class MessageChecker:
    """Checks the messages that the slots of one process fetch."""

    def __init__(self, app: Celery, context: SlotContext) -> None:
        self._app = app
        self._settings = context.settings
        self._worker = context.table.worker
        steps = (app.conf.broker_transport_options or {}).get("priority_steps")
        self._steps = sorted(steps or DEFAULT_PRIORITY_STEPS)
        self._misspellings = _get_misspellings(context.settings.tenant_header)
        #: The settings that hints name, as the app would spell them.
        self._keys = {
            name: spell_key(app.conf, name)
            for name in ("fair_share", "group_mode", "max_backlog", "priority_levels")
        }
        #: The first priority that was seen in each queue and step of Kombu's.
        self._priorities: dict[tuple[str, int], int] = {}

    @cached_property
    def _has_second_app(self) -> bool:
        return any(find_second_apps(self._app, self._settings))

    def check(self, queue: str, message: Any, fields: Mapping[str, Any]) -> None:
        """Check a message of a queue. *fields* has the name and the id of its task."""
        if self._settings.has_tenant_header:
            self._check_tenant(message, fields)
        if SENT_AT_PROPERTY not in message.properties and self._settings.get_max_backlog(queue):
            self._check_backlog_limit(message.headers, fields)
        self._check_unused_headers(message.headers, fields)
        self._check_priority(queue, message.properties, fields)

    def _check_tenant(self, message: Any, fields: Mapping[str, Any]) -> None:
        """Check the headers of a job in an app that has tenants or groups."""
        settings = self._settings
        header = settings.tenant_header
        headers = message.headers
        check: CheckName = "order" if settings.group_mode else "fair share"
        if (name := headers.get(header)) is not None:
            if not _is_usable_name(name):
                problem = f"has no tenant or group, because its header {header} is {truncate_line(repr(name))}"
                hint = "Use a string that is not empty, an integer or a UUID"
                self._warn(Mistake.UNUSABLE_NAME, check, fields, problem, hint)
        elif header in message.properties:
            problem = f"was published with the option {header}, which has no effect"
            hint = f"Pass a header instead, as in apply_async(headers={{{header!r}: 'acme'}})"
            self._warn(Mistake.OPTION_FOR_HEADER, check, fields, problem, hint)
        elif misspelt := headers.keys() & self._misspellings:
            problem = f"has the header {min(misspelt)}, which has no effect"
            self._warn(Mistake.MISSPELT_HEADER, check, fields, problem, f"Did you mean {header}?")
        elif settings.has_resolver and SENT_AT_HEADER not in headers and header not in headers:
            self._blame_producer(
                Mistake.PACKAGE_NOT_LOADED, check, fields, "has no tenant or group"
            )
        weight = headers.get(settings.fair_weight_header)
        if weight is not None and not settings.group_mode and not _is_usable_weight(weight):
            problem = f"has the {settings.fair_weight_header} {truncate_line(repr(weight))}, which is ignored"
            self._warn(Mistake.UNUSABLE_WEIGHT, check, fields, problem, "Use a positive number")

    def _check_backlog_limit(self, headers: Mapping[str, Any], fields: Mapping[str, Any]) -> None:
        """Check a job whose producer has not loaded the package, in a queue with a backlog limit."""
        if headers.get(self._settings.fair_key_header) is not None:
            problem = f"was not checked against {self._keys['max_backlog']}"
            self._blame_producer(Mistake.BACKLOG_LIMIT_SKIPPED, "producers", fields, problem)

    def _check_unused_headers(self, headers: Mapping[str, Any], fields: Mapping[str, Any]) -> None:
        """Check for a tenant in an app without fair share, and for a group in an app without groups."""
        settings = self._settings
        has_tenants = settings.has_tenant_header and not settings.group_mode
        if not has_tenants and headers.get(settings.fair_key_header) is not None:
            problem = f"has the header {settings.fair_key_header}, but fair share is off"
            hint = f"Set {self._keys['fair_share']} = True"
            if settings.group_mode:
                hint = EITHER_TENANTS_OR_GROUPS
            self._warn(Mistake.FAIR_SHARE_OFF, "fair share", fields, problem, hint)
        if not settings.group_mode and headers.get(settings.group_key_header) is not None:
            problem = f"has the header {settings.group_key_header}, but groups are off"
            hint = f"To run each group in order, set {self._keys['group_mode']} = 'fifo'"
            if has_tenants:
                hint = EITHER_TENANTS_OR_GROUPS
            self._warn(Mistake.GROUPS_OFF, "order", fields, problem, hint)

    def _check_priority(
        self, queue: str, properties: Mapping[str, Any], fields: Mapping[str, Any]
    ) -> None:
        """Check that a job has waited in the list of its own priority."""
        priority = properties.get("priority") or 0
        if not isinstance(priority, int):
            return
        if (levels := self._settings.get_priority_levels(queue)) is None:
            other = self._priorities.setdefault((queue, bisect(self._steps, priority)), priority)
            if other != priority:
                problem = f"has priority {priority}, which queue {queue} does not tell from {other}"
                key = self._keys["priority_levels"]
                hint = f"Give the queue levels in {key}, or use only the priorities {self._steps}"
                self._warn(Mistake.PRIORITY_WITHOUT_LEVELS, "priorities", fields, problem, hint)
        elif SENT_AT_PROPERTY not in properties:
            if not set(range(levels)) <= set(self._steps):
                problem = f"ignores the priority levels of queue {queue}"
                self._blame_producer(Mistake.PACKAGE_NOT_LOADED, "priorities", fields, problem)
        elif priority >= levels:
            problem = f"has priority {priority}, which counts as {levels - 1}, the lowest in queue {queue}"
            hint = f"Use 0 for the most urgent jobs, and at most {levels - 1} for the others"
            self._warn(Mistake.PRIORITY_BEYOND_LEVELS, "priorities", fields, problem, hint)

    def _blame_producer(
        self, mistake: Mistake, check: CheckName, fields: Mapping[str, Any], problem: str
    ) -> None:
        """Warn that a job's producer lacks our settings, unless the worker has named the likely cause at its start."""
        if not self._worker.logged_mistakes & mistake and not self._has_second_app:
            origin = truncate_line(repr(fields.get("origin")))
            problem += (
                f", because its producer {origin} has not loaded celery_strategies or its settings"
            )
            self._warn(mistake, check, fields, problem, LOAD_THE_PACKAGE)

    def _warn(
        self, mistake: Mistake, check: CheckName, fields: Mapping[str, Any], problem: str, hint: str
    ) -> None:
        """Log a mistake in the form of a system check, unless the worker has logged it or the check is silenced."""
        if self._worker.logged_mistakes & mistake or check in self._settings.silenced_checks:
            return
        self._worker.logged_mistakes |= mistake
        logger.warning(
            "System check (%s): task %s[%s] %s. Hint: %s",
            *(check, fields["task"], truncate_line(str(fields.get("id"))), problem, hint),
        )


def _get_misspellings(header: str) -> set[str]:
    """Return a header's name in other styles: ``fair-key``, ``Fair-Key``, ``fairkey``, ``fairKey`` and ``FAIR_KEY``."""
    first, *rest = header.split("_")
    dashed = header.replace("_", "-")
    camel = first + "".join(map(str.title, rest))
    return {dashed, dashed.title(), camel.lower(), camel, header.upper()} - {header}


# These two follow read_headers() in lua/base/_messages.lua.


def _is_usable_name(value: object) -> bool:
    return value != "" and (isinstance(value, str | UUID) or is_number(value))


def _is_usable_weight(value: object) -> bool:
    if not (is_number(value) or isinstance(value, str | Decimal)):
        return False
    try:
        return float(value) > 0
    except ValueError, OverflowError:
        return False
