"""Change the count of a chord in Celery's Redis result backend."""

from __future__ import annotations

from importlib.resources import files
from typing import Any


def uncount_member(backend: Any, member: dict[str, Any], dry_run: bool) -> bool:
    """Remove a member's failure from its chord. Return False if the chord has ended."""
    keys = [backend.get_key_for_group(member["group_id"], f".{suffix}") for suffix in "jstd"]
    index = "+inf" if member.get("group_index") is None else member["group_index"]
    client = backend.client
    task_id = member["task_id"]
    failures = []
    if client.type(keys[0]) == b"list":
        entries = client.lrange(keys[0], 0, -1)
    else:
        entries = client.zrangebyscore(keys[0], index, index)
    for entry in entries:
        _, counted_id, state, _ = backend.decode(entry)
        if counted_id == task_id and state != "SUCCESS" and not dry_run:
            failures.append(entry)
    script = files(__package__).joinpath("uncount_member.lua").read_text()
    return bool(client.eval(script, len(keys), *keys, f"{task_id}:{index}", *failures))
