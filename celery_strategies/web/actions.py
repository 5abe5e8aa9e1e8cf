"""Translate the dashboard's action requests into calls of :class:`~celery_strategies.admin.Control`."""

from __future__ import annotations

from typing import Literal, NamedTuple, TypedDict

from celery_strategies.admin import Control, DeadLetter
from celery_strategies.admin.snapshot import INDEFINITELY
from celery_strategies.errors import StrategiesError
from celery_strategies.settings import parse_limit_rule

ActionName = Literal["pause", "resume", "weight", "limit", "purge", "retry", "discard"]
#: What the audit log records about an action: the values set, or the number of jobs affected.
ActionDetails = dict[str, object]


class ActionParams(TypedDict, total=False):
    """The parameters of all actions. Each action reads only its own."""

    until_ms: int
    weight: float
    #: The name of a task limit, in place of a queue.
    task: str | None
    to: int
    rate: str
    burst: int
    #: Dead letters are selected by ``entry_ids``, or with ``all``.
    entry_ids: list[str]
    all: bool


class ActionRequest(NamedTuple):
    """The body of ``POST /api/control``."""

    name: ActionName
    #: None only for a task limit.
    queue: str | None
    #: None selects the whole queue.
    tenant: str | None
    params: ActionParams


def apply_action(control: Control, action: ActionRequest) -> ActionDetails:
    """Apply an action and return the details for the audit log.

    Raises:
        StrategiesError: The action or its target is unknown, or a required field is missing.
        ValueError: A tenant name or a weight is invalid.
        ImproperlyConfigured: A limit is invalid.
    """
    if action.name == "limit":
        return _set_limit(control, action)
    queue, tenant, params = _require(action.queue, "queue"), action.tenant, action.params
    match action.name:
        case "pause":
            until_ms = int(params.get("until_ms") or INDEFINITELY)
            control.pause(queue, tenant, until_ms)
            return {"until_ms": until_ms}
        case "resume":
            control.resume(queue, tenant)
            return {}
        case "weight":
            control.set_weight(queue, _require(tenant, "tenant"), params.get("weight"))
            return {"weight": params.get("weight")}
        case "purge":
            return {"count": control.purge(queue, _require(tenant, "tenant"))}
        case "retry":
            return {"count": control.retry_dead_letters(_select_dead_letters(control, action))}
        case "discard":
            return {"count": control.discard_dead_letters(_select_dead_letters(control, action))}
    raise StrategiesError(f"unknown action {action.name}")


def _set_limit(control: Control, action: ActionRequest) -> ActionDetails:
    """Override a queue, tenant or task limit. A request without values removes the override."""
    options = {key: value for key in ("to", "rate", "burst") if (value := action.params.get(key))}
    rule = parse_limit_rule("limit", options) if options else None
    if action.queue is not None:
        control.set_limit(action.queue, action.tenant, rule)
        return options
    task = _require(action.params.get("task"), "queue or task")
    control.set_task_limit(task, rule)
    return {**options, "task": task}


def _select_dead_letters(control: Control, action: ActionRequest) -> list[DeadLetter]:
    entry_ids = action.params.get("entry_ids") or None
    if entry_ids is None and not action.params.get("all"):
        raise StrategiesError("either entry_ids or all is required")
    return control.select_dead_letters(action.queue, entry_ids)


def _require(value: str | None, field: str) -> str:
    """Return the value of a request field, or raise StrategiesError if it is missing."""
    if value is None:
        raise StrategiesError(f"{field} is required")
    return value
