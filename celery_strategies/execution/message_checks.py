"""Warn about jobs whose priority, tenant or group has no effect, because of a mistake in a call or in the settings.

Each mistake is logged once for each worker. The checks read only the message, and never change what happens to a job.
"""

from __future__ import annotations

from bisect import bisect
from collections.abc import Mapping
from decimal import Decimal
from enum import IntFlag, auto
from typing import Any
from uuid import UUID

from celery import Celery
from celery.utils.log import get_logger

from celery_strategies.broker.constants import SENT_AT_HEADER, SENT_AT_PROPERTY
from celery_strategies.consumer.context import SlotContext
from celery_strategies.errors import truncate_line
from celery_strategies.settings import DEFAULT_PRIORITY_STEPS, CheckName, Settings
from celery_strategies.utils import is_number

logger = get_logger(__name__)

LOAD_THE_PACKAGE = (
    "Call celery_strategies.setup() where the app is created, or put `import celery_strategies` in your "
    "celeryconfig: producers do not load CELERY_IMPORTS"
)


class Mistake(IntFlag):
    """The bits of ``WorkerState.logged_mistakes``."""

    PACKAGE_NOT_LOADED = auto()
    PRIORITY_BEYOND_LEVELS = auto()
    PRIORITY_WITHOUT_LEVELS = auto()
    FAIR_SHARE_OFF = auto()
    GROUPS_OFF = auto()
    OPTION_FOR_HEADER = auto()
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
        self._has_resolver = _has_resolver(context.settings)
        #: The first priority that was seen in each queue and step of Kombu's.
        self._priorities: dict[tuple[str, int], int] = {}

    def check(self, queue: str, message: Any, fields: Mapping[str, Any]) -> None:
        """Check a message of a queue. *fields* has the name and the id of its task."""
        if self._settings.has_tenant_header:
            self._check_tenant(message, fields)
        else:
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
        elif self._has_resolver and SENT_AT_HEADER not in headers and header not in headers:
            problem = f"has no tenant or group, because {_describe_producer(fields)}"
            self._warn(Mistake.PACKAGE_NOT_LOADED, check, fields, problem, LOAD_THE_PACKAGE)
        weight = headers.get(settings.fair_weight_header)
        if weight is not None and not settings.group_mode and not _is_usable_weight(weight):
            problem = f"has the {settings.fair_weight_header} {truncate_line(repr(weight))}, which is ignored"
            self._warn(Mistake.UNUSABLE_WEIGHT, check, fields, problem, "Use a positive number")

    def _check_unused_headers(self, headers: Mapping[str, Any], fields: Mapping[str, Any]) -> None:
        """Check for a tenant or a group in an app that has neither. An app with one of them cannot have the other."""
        settings = self._settings
        if headers.get(settings.fair_key_header) is not None:
            problem = f"has the header {settings.fair_key_header}, but fair share is off"
            hint = "Set strategies_fair_share = True"
            self._warn(Mistake.FAIR_SHARE_OFF, "fair share", fields, problem, hint)
        if headers.get(settings.group_key_header) is not None:
            problem = f"has the header {settings.group_key_header}, but groups are off"
            hint = "To run each group in order, set strategies_group_mode = 'fifo'"
            self._warn(Mistake.GROUPS_OFF, "order", fields, problem, hint)

    def _check_priority(
        self, queue: str, properties: Mapping[str, Any], fields: Mapping[str, Any]
    ) -> None:
        """Check that a job has waited in the list of its own priority."""
        priority = properties.get("priority") or 0
        if not isinstance(priority, int):
            return
        levels = self._settings.get_priority_levels(queue)
        if levels is None:
            other = self._priorities.setdefault((queue, bisect(self._steps, priority)), priority)
            if other != priority and not self._has_max_priority(queue):
                problem = f"has priority {priority}, which queue {queue} does not tell from {other}"
                hint = f"Set strategies_priority_levels, or use only the priorities {self._steps}"
                self._warn(Mistake.PRIORITY_WITHOUT_LEVELS, "priorities", fields, problem, hint)
        elif SENT_AT_PROPERTY not in properties:
            if not set(range(levels)) <= set(self._steps):
                problem = f"ignores the priority levels of queue {queue}, because {_describe_producer(fields)}"
                self._warn(
                    Mistake.PACKAGE_NOT_LOADED, "priorities", fields, problem, LOAD_THE_PACKAGE
                )
        elif priority >= levels:
            problem = f"has priority {priority}, which counts as {levels - 1}, the lowest in queue {queue}"
            hint = f"Use 0 for the most urgent jobs, and at most {levels - 1} for the others"
            self._warn(Mistake.PRIORITY_BEYOND_LEVELS, "priorities", fields, problem, hint)

    def _has_max_priority(self, queue: str) -> bool:
        """Return whether a queue has priority levels because of its ``x-max-priority``."""
        return bool(self._settings.get_priority_levels(self._app.amqp.queues.get(queue, queue)))

    def _warn(
        self, mistake: Mistake, check: CheckName, fields: Mapping[str, Any], problem: str, hint: str
    ) -> None:
        """Log a mistake in the form of a system check, unless the worker has logged it or the check is silenced."""
        if self._worker.logged_mistakes & mistake or check in self._settings.silenced_checks:
            return
        self._worker.logged_mistakes |= mistake
        logger.warning(
            "System check (%s): task %s[%s] %s. Hint: %s",
            *(check, fields["task"], fields.get("id"), problem, hint),
        )


def _has_resolver(settings: Settings) -> bool:
    """Return whether producers must call a function in the settings to find a job's tenant or group."""
    return callable(settings.group_key if settings.group_mode else settings.fair_share)


def _describe_producer(fields: Mapping[str, Any]) -> str:
    origin = fields.get("origin", "(unknown)")
    return f"its producer {origin} has not loaded celery_strategies or its settings"


# These two follow read_headers() in lua/base/_messages.lua.


def _is_usable_name(value: object) -> bool:
    return value != "" and (isinstance(value, str | UUID) or is_number(value))


def _is_usable_weight(value: object) -> bool:
    if not (is_number(value) or isinstance(value, str | Decimal)):
        return False
    try:
        return float(value) > 0
    except (ValueError, OverflowError):
        return False
