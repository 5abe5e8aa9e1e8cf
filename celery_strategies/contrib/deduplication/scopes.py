"""Tell which parts of a call, besides its arguments, make it another job: its *scope*.

A task can read the queue, the headers and the custom options of its call, and may find an account there. So a job
serves only the calls that have the same. What merely says where a call comes from is left out, or no two calls of an
app with tracing would be equal.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Mapping
from typing import Any

from celery import Task

from celery_strategies.broker.constants import (
    IN_DOUBT_HEADER,
    INHERITED_HEADER,
    SENT_AT_HEADER,
    UNRESOLVED_HEADER,
)
from celery_strategies.publishing.options import select_custom_options

#: The options of Celery that count if a call changes them. ``lua/publish_unique.lua`` compares times and priorities.
COMPARED_OPTIONS = ("routing_key", "time_limit", "soft_time_limit")
#: A call has these if it passes on the headers of a running job.
OWN_HEADERS = (IN_DOUBT_HEADER, INHERITED_HEADER, SENT_AT_HEADER, UNRESOLVED_HEADER)
#: Matches whole names in lowercase, with hyphens for underscores. A ``pull_request_id`` is the app's data.
ORIGIN_NAME = re.compile(
    r"""
    (x-)?((amzn|celery|http|parent|root)-)?(request|correlation|trace|span)-?id
    | traceparent | tracestate | baggage | b3 | newrelic | uber-trace-id | x-cloud-trace-context
    | (sentry|x-b3|x-datadog|elastic-apm|x-strategies)-.*
    | celery-beat-task | periodic-task-name
    """,
    re.VERBOSE,
)


def select_scope(
    task: Task, options: Mapping[str, Any], tenant_headers: Collection[str]
) -> dict[str, object]:
    """Return what a caller has passed that makes a difference to the job. For most calls, that is nothing.

    Args:
        task: The called task.
        options: The arguments of ``send_task``. They lack the headers that signals add later.
        tenant_headers: The headers that describe the tenant and the group, which the key has in another way.
    """
    changed = {
        name: options[name]
        for name in COMPARED_OPTIONS
        if options.get(name) not in (None, getattr(task, name, None))
    }
    stamps = {name: options.get(name) for name in options.get("stamped_headers") or ()}
    values = {
        **changed,
        **stamps,
        **select_custom_options(options),
        "headers": options.get("headers"),
    }
    return _drop_origin(values, (*tenant_headers, *OWN_HEADERS))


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
