"""Pauses, weights, limits and the retention. GET returns the dialog, and POST applies the change.

The URL names the ``action`` and its target. The values that the user enters are in the body.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple

from flask import Blueprint, Response, request

from celery_strategies.admin import Control, Retention
from celery_strategies.admin.formatting import format_pause, format_resumption, parse_duration
from celery_strategies.admin.snapshot import INDEFINITELY
from celery_strategies.errors import ImproperlyConfigured, StrategiesError
from celery_strategies.settings import ALL_TENANTS, parse_limit_rule
from celery_strategies.web.context import get_dashboard
from celery_strategies.web.parameters import parse_integer
from celery_strategies.web.rendering import render

blueprint = Blueprint("control", __name__)


class Target(NamedTuple):
    """What an action applies to: a queue, a tenant in it or in all queues, or a task.

    For a limit, ``task`` is the limit's name.
    """

    queue: str | None
    tenant: str | None
    task: str | None

    def describe(self, action: str) -> str:
        """Return the target's name for a message."""
        if self.task is not None:
            return f"task limit {self.task}" if action == "limit" else f"task {self.task}"
        queue = self.queue or "all queues"
        if self.tenant == ALL_TENANTS and action == "limit":
            return f"each tenant in {queue}"
        return f"tenant {self.tenant} in {queue}" if self.tenant else f"queue {queue}"


@blueprint.get("/control")
def confirm() -> Response:
    """Return the dialog, with the current values that the URL passes."""
    action, target = _parse_request()
    name = target.describe(action)
    return render("dialogs/control.html", action=action, name=name, values=request.args, error=None)


@blueprint.post("/control")
def apply() -> Response:
    """Apply the change. If that fails, return the dialog with the error and the user's values."""
    action, target = _parse_request()
    try:
        with get_dashboard().open_control() as control:
            message = ACTIONS[action](control, target)
    except (StrategiesError, ImproperlyConfigured, ValueError) as error:
        context = {"action": action, "name": target.describe(action), "values": request.form}
        return render("dialogs/control.html", 400, error=str(error), **context)
    return render_result(message)


def render_result(*lines: str, is_complete: bool = True) -> Response:
    """Return the message about a change, for which the browser closes the dialog and refreshes the page."""
    get_dashboard().refresh()
    response = render("dialogs/result.html", lines=lines, is_complete=is_complete)
    response.headers["HX-Retarget"] = "#result"
    return response


def _parse_request() -> tuple[str, Target]:
    """Return the action and the target in the URL."""
    action, target = request.args.get("action", ""), Target(*map(request.args.get, Target._fields))
    if action not in ACTIONS:
        raise ValueError(f"action must be one of {', '.join(ACTIONS)}")
    if "" in target:  # An empty tenant must not select the whole queue.
        raise ValueError("a name must not be empty")
    if (
        action in ("pause", "resume", "limit")
        and target.tenant
        and not (target.queue or target.task)
    ):
        return action, target
    if action != "retention" and bool(target.queue) == bool(target.task):
        raise ValueError("either a queue or a task is required")
    return action, target


def _get_field(name: str) -> str:
    """Return a field of the dialog."""
    return request.form.get(name, "").strip()


def _pause(control: Control, target: Target) -> str:
    until_ms = INDEFINITELY
    if duration := _get_field("duration"):
        until_ms = min(until_ms, control.snapshot.now_ms + round(1000 * parse_duration(duration)))
    if target.task is not None:
        control.pause_task(target.task, until_ms)
    elif target.queue is None:
        control.pause_tenant(str(target.tenant), until_ms)
    else:
        control.pause(target.queue, target.tenant, until_ms)
    return f"{target.describe('pause')} is {format_pause(until_ms)}"


def _resume(control: Control, target: Target) -> str:
    remaining = []
    if target.task is not None:
        was_paused = control.resume_task(target.task)
    elif target.queue is None:
        was_paused = control.resume_tenant(str(target.tenant))
        remaining = control.find_queues_pausing(str(target.tenant))
    else:
        was_paused = control.resume(target.queue, target.tenant)
    return f"{target.describe('resume')} {format_resumption(was_paused, remaining)}"


def _set_weight(control: Control, target: Target) -> str:
    if target.queue is None or target.tenant is None:
        raise ValueError("only a tenant has a weight")
    weight = float(text) if (text := _get_field("weight")) else None
    control.set_weight(target.queue, target.tenant, weight)
    description = "its default weight" if weight is None else f"weight {weight:g}"
    return f"{target.describe('weight')} has {description}"


def _parse_limit_field(name: str, label: str, text: str) -> int | str:
    """Return a number as an integer. A rate or a percentage is validated with the rest of the rule."""
    is_percentage = name == "to" and "%" in text
    return text if name == "rate" or is_percentage else parse_integer(label, text)


def _set_limit(control: Control, target: Target) -> str:
    labels = {"to": "concurrency", "rate": "rate", "burst": "burst"}
    options = {
        name: _parse_limit_field(name, label, text)
        for name, label in labels.items()
        if (text := _get_field(name))
    }
    rule = parse_limit_rule("limit", options) if options else None
    if target.task is not None:
        control.set_task_limit(target.task, rule)
    else:
        control.set_limit(target.queue, target.tenant, rule)
    values = ", ".join(f"{labels[name]} {value}" for name, value in options.items())
    outcome = f"limited to {values}" if rule else "reset to its default"
    return f"{target.describe('limit')}: {outcome}"


def _set_retention(control: Control, _: Target) -> str:
    max_bytes = _get_field("max_bytes")
    control.set_retention(
        Retention(
            max_jobs=parse_integer("jobs", _get_field("max_jobs")),
            max_bytes=parse_integer("bytes", max_bytes) if max_bytes else None,
            max_age=int(parse_duration(_get_field("max_age"))),
        )
    )
    return "The retention of failed jobs is changed"


#: Each function applies an action, and returns the message for the user.
ACTIONS: dict[str, Callable[[Control, Target], str]] = {
    "pause": _pause,
    "resume": _resume,
    "weight": _set_weight,
    "limit": _set_limit,
    "retention": _set_retention,
}
