"""Read the packed messages of jobs, which only Lua can unpack."""

from __future__ import annotations

from typing import Any

from celery_strategies.broker.scripts import read_source

#: Begins a script that uses the module ``packing``, or reads a message from a hash by its reference.
PRELUDE = f"""
local packing = (function()
{read_source("_packing")}
end)()
local function read_message(key, ref)
  return packing.unpack(redis.call('HGET', key, ref) or '', ref:match('^%Z*'))
end
"""
#: One script, so that a job cannot change between the reads.
READ_JOBS = f"""{PRELUDE}
local found = {{}}
for i, ref in ipairs(redis.call('HKEYS', KEYS[1])) do
  found[i] = {{ ref, redis.call('HGET', KEYS[2], ref), read_message(KEYS[1], ref) }}
end
return found
"""


def read_jobs(client: Any, prefix: str = "") -> list[tuple[str, str, str]]:
    """Return the reference, the record and the message of each job that has left Kombu's lists."""
    keys = f"{prefix}strategies:messages", f"{prefix}strategies:records"
    return list(client.eval(READ_JOBS, len(keys), *keys))


def read_messages(client: Any) -> dict[str, str]:
    """Return the messages of those jobs by their references."""
    return {reference: message for reference, _, message in read_jobs(client)}
