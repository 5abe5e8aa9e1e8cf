"""Tell which parts of a call, besides its arguments, make it another job: its *scope*.

A task can read the queue, the headers and the custom options of its call, and may find an account there. So a job
serves only the calls that are published with the same, whoever has added them. What merely says where a call comes
from is left out, or no two calls of an app with tracing would be equal.
"""

from __future__ import annotations

import logging
import re
from collections.abc import Collection, Mapping
from typing import Any

from celery import Task
from kombu.utils.encoding import safe_repr

from celery_strategies.broker.constants import (
    IN_DOUBT_HEADER,
    INHERITED_HEADER,
    SENT_AT_HEADER,
    SENT_AT_PROPERTY,
    UNRESOLVED_HEADER,
)
from celery_strategies.publishing.options import select_custom_options
from celery_strategies.publishing.tenant import PARTITION_KEY_PROPERTY

logger = logging.getLogger(__name__)

#: The options of Celery that count if a call changes them. ``lua/publish_unique.lua`` compares times and priorities.
COMPARED_OPTIONS = ("routing_key", "time_limit", "soft_time_limit")
#: A call has these if it passes on the headers of a running job.
OWN_HEADERS = (IN_DOUBT_HEADER, INHERITED_HEADER, SENT_AT_HEADER, UNRESOLVED_HEADER)
#: The headers that Celery gives to a message. :func:`select_scope` has two more, whose names an app may use too.
CELERY_HEADERS = frozenset(
    (
        *("task", "id", "shadow", "eta", "expires", "group_index", "retries", "timelimit"),
        *("root_id", "parent_id", "argsrepr", "kwargsrepr", "origin", "ignore_result"),
        *("replaced_task_nesting", "stamped_headers", "stamps"),
    )
)
#: The properties that this package adds, and those in which a signal leaves the time, as Judoscale's does.
ADDED_PROPERTIES = (SENT_AT_PROPERTY, PARTITION_KEY_PROPERTY, "published_at", "timestamp")
#: Matches whole names in lowercase, with hyphens for underscores. A ``pull_request_id`` is the app's data.
ORIGIN_NAME = re.compile(
    r"""
    (x-)?((amzn|celery|http|parent|root)-)?(request|correlation|trace|span)-?id
    | traceparent | tracestate | baggage | b3 | newrelic | uber-trace-id | x-cloud-trace-context
    | (sentry|x-b3|x-datadog|elastic-apm|x-instana|x-newrelic|ot-tracer|x-strategies)-.*
    | elasticapm | scout-task-start | server-timing | --django-structlog-- | celery-parent-id
    | celery-beat-task | periodic-task-name
    """,
    re.VERBOSE,
)

#: For each thing that a signal adds: the hash of its first value, or None once another value has been reported.
_first_values: dict[str, int | None] = {}


def select_scope(
    task: Task,
    options: Mapping[str, Any],
    published: Mapping[str, Any],
    passed_headers: Collection[str],
    tenant_headers: Collection[str],
) -> dict[str, Any]:
    """Return what makes a difference to a job, besides its arguments. For most calls, that is nothing.

    Args:
        task: The called task.
        options: The arguments of ``send_task``.
        published: Those of the producer's ``publish``.
        passed_headers: The names of the caller's own headers. Those count even if Celery has one of that name.
        tenant_headers: The headers that describe the tenant and the group, which the key has in another way.
    """
    changed = {
        name: options[name]
        for name in COMPARED_OPTIONS
        if options.get(name) not in (None, getattr(task, name, None))
    }
    stamps = {name: options.get(name) for name in options.get("stamped_headers") or ()}
    unchanged = (("lang", "py"), ("group", options.get("group_id")))
    properties = {name: value for name, value in published.items() if name not in ADDED_PROPERTIES}
    headers = {
        name: value
        for name, value in published["headers"].items()
        if name in passed_headers or not (name in CELERY_HEADERS or (name, value) in unchanged)
    }
    values = {
        **changed,
        **stamps,
        **(published["headers"].get("stamps") or {}),
        **select_custom_options({**properties, **options}),
        "headers": headers,
    }
    return _drop_origin(values, (*tenant_headers, *OWN_HEADERS))


def warn_if_varying(task: Task, name: str, value: object) -> None:
    """Log once in each process that something which a signal adds, such as ``header account``, keeps calls apart."""
    digest = hash(safe_repr(value))
    if _first_values.setdefault(name, digest) not in (digest, None):
        _first_values[name] = None
        logger.warning(
            "Calls of %s are merged only if they have the same %s, which a signal adds. "
            "If that makes no difference to the job, pass key= to @unique or @debounce",
            task.name,
            name,
        )


def _drop_origin(values: Mapping[str, Any], ignored: Collection[str]) -> dict[str, object]:
    """Return the entries that count. Sentry repeats its headers in a header named ``headers``."""
    kept: dict[str, object] = {}
    for name, value in values.items():
        if name == "headers" and isinstance(value, Mapping | None):
            if nested := _drop_origin(value or {}, ignored):
                kept[name] = nested
        elif name not in ignored and not ORIGIN_NAME.fullmatch(str(name).lower().replace("_", "-")):
            kept[name] = value
    return kept
