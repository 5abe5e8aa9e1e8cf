"""Give all jobs of a workflow one id.

Celery's ``root_id`` is that id if the workflow begins with one job. But if a producer publishes a group or a chord,
each member is a root of its own. The workflow's id is then that of the outermost group. A message has it in a property,
unless its headers already say it.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from celery_strategies.broker.constants import WORKFLOW_PROPERTY
from celery_strategies.broker.models.messages import Envelope, get_section


def read_workflow_id(envelope: Envelope) -> str | None:
    """Return the id of a message's workflow. For a job on its own, that is its task id."""
    headers = get_section(envelope, "headers")
    group_id = None if headers.get("parent_id") else headers.get("group")
    found = (
        get_section(envelope, "properties").get(WORKFLOW_PROPERTY)
        or group_id
        or headers.get("root_id")
    )
    return str(found) if found else None


def inherit_workflow(envelope: Envelope) -> dict[str, object]:
    """Return the properties for the messages that a job publishes. Celery itself passes on the root."""
    workflow_id = read_workflow_id(envelope)
    is_root = workflow_id in (None, str(get_section(envelope, "headers").get("root_id")))
    return {} if is_root else {WORKFLOW_PROPERTY: workflow_id}


def begin_workflow(name: str, message: Any, options: dict[str, Any]) -> None:
    """Add the property to the publish options of a job without a parent, if only its body names its outermost group."""
    if (
        isinstance(message.body, dict)
        or message.headers.get("parent_id")
        or message.headers.get("retries")
    ):
        return
    args, _, embed = message.body
    own_group = message.headers.get("group")
    # This task polls for a chord, if the result backend does not count the members.
    if name == "celery.chord_unlock" and len(args) > 1:
        group_id = _find_group(args[1]) or args[0]
    else:
        group_id = _find_outer_group({**embed, "group_id": own_group})
    if group_id != own_group:
        options[WORKFLOW_PROPERTY] = str(group_id)


def _find_outer_group(options: Mapping[str, Any]) -> object:
    """Return the outermost group around a job. The member of a group is a chain's last step, or a chord's body."""
    chain = options.get("chain")
    last_step = chain[0] if isinstance(chain, list | tuple) and chain else None
    return _find_group(last_step) or _find_group(options.get("chord")) or options.get("group_id")


def _find_group(signature: object) -> object:
    """Return the outermost group around a signature, or None."""
    if not isinstance(signature, dict):
        return None
    kind = signature.get("subtask_type")
    parts = get_section(signature, "kwargs")
    last_part = None
    if kind == "chord":
        last_part = parts.get("body")
    elif kind in ("chain", "group") and isinstance(tasks := parts.get("tasks"), list | tuple):
        last_part = next(reversed(list(tasks)), None)
    options = get_section(signature, "options")
    if kind == "group":
        # As a chord's body, a group has the id of the header in this option. Its members have the right one.
        options = {**options, "group_id": _find_group(last_part) or options.get("group_id")}
    return _find_outer_group(options) or _find_group(last_part)
