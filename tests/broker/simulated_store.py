"""A store whose clock and lost replies a test controls, and a snapshot of all messages in Redis."""

from __future__ import annotations

import json
import math
from collections.abc import Sequence
from functools import cache
from typing import NamedTuple

from celery_strategies.broker.connection import Argument, ConnectionLost, RedisConnection, Reply
from celery_strategies.broker.operations.store import OperatorStore
from celery_strategies.broker.scripts import Script
from celery_strategies.testing.clock import extend_short_expiries

# One script, because a round trip for each key after each step would take most of the test's time.
SNAPSHOT_SCRIPT = """
local messages, running, rules, markers, holders, loads, headers = {}, {}, {}, {}, {}, {}, {}
local function add(key, message) table.insert(messages, {message:match('"id": "(.-)"'), key}) end
for _, key in ipairs(redis.call('KEYS', '*')) do
  assert(key:sub(1, #ARGV[1]) == ARGV[1], key .. ' lacks the prefix')
  local kind = redis.call('TYPE', key).ok
  if kind == 'list' and key:sub(-14) ~= ':usage_reports' or key:sub(-10) == ':scheduled' then
    for _, message in ipairs(redis.call(kind == 'list' and 'LRANGE' or 'ZRANGE', key, 0, -1)) do add(key, message) end
  elseif kind == 'stream' then
    for _, entry in ipairs(redis.call('XRANGE', key, '-', '+')) do add(key, table.concat(entry[2])) end
  elseif key:sub(-7) == 'unacked' then
    for _, tag in ipairs(redis.call('HKEYS', key)) do
      add(redis.call('ZSCORE', key .. '_index', tag) and key .. '_index' or key, redis.call('HGET', key, tag))
    end
  elseif key:sub(-8) == ':running' then
    for _, member in ipairs(redis.call('ZRANGE', key, 0, -1)) do
      local id = member:match('^(.*)%z%Z*%z')
      running[id] = (running[id] or 0) + 1
    end
  elseif key:find(':subqueues:%d$') then
    for _, tenant in ipairs(redis.call('ZRANGEBYSCORE', key, '-inf', '(inf')) do
      local is_busy = redis.call('ZSCORE', key, tenant) == '-inf'
      table.insert(loads, {key:match('{(.*)}'), tonumber(key:sub(-1)), tenant, is_busy and 'busy' or 0})
    end
  elseif key:find(':loads:%d$') then
    for _, entry in ipairs(redis.call('ZRANGE', key, 0, -1)) do
      local count, tenant = entry:match('^%S+ (%d+) %S+ (.*)$')
      table.insert(loads, {key:match('{(.*)}'), tonumber(key:sub(-1)), tenant, tonumber(count)})
    end
  elseif key:sub(-7) == ':marker' then
    markers[key] = redis.call('ZRANGE', key, 0, -1)
  elseif key:sub(-6):find('%Aplans') then
    for _, tenant in ipairs(redis.call('HKEYS', key)) do
      headers[tenant] = redis.call('HGET', key, tenant)
    end
  elseif key:find(':unique:', 1, true) then
    holders[key:match('%x+$')] = redis.call('HGET', key, 'id')
  elseif key:find(':limit:', 1, true) then
    local concurrency, interval, workers = unpack(redis.call('HMGET', key, 'concurrency', 'interval_ms', 'workers'))
    rules[key] = (concurrency or interval) and (tonumber(workers) or 1) or nil
  end
end
return cjson.encode({messages, running, rules, markers, holders, loads, headers})
"""


class Snapshot(NamedTuple):
    """The contents of Redis between two script calls."""

    #: Pairs of job name and key. A reserved job has the key ``unacked_index``, or ``unacked`` once it is acked.
    messages: list[tuple[str, str]]
    #: By limit id.
    running: dict[str, int]
    #: By the key of each limit with a stored rule: the number of workers that multiplies its rate.
    rule_workers: dict[str, int]
    #: By key.
    markers: dict[str, list[str]]
    #: Task ids by unique key.
    holders: dict[str, str]
    #: Queue, priority, tenant and running jobs, as fetches see them. The index has "busy" in place of a count above 0.
    loads: list[tuple[str, int, str, int | str]]
    #: JSON by tenant.
    plans: dict[str, str]


@cache
def use_simulated_clock(script: Script) -> Script:
    """Return a script or library that takes the time, in microseconds, from an additional last argument."""
    source = script.source.replace(
        "function begin_call()", "function begin_call() now_us = table.remove(ARGV)"
    ).replace("redis.call('TIME')", "{ now_us:sub(1, -7), now_us:sub(-6) }")
    return Script.from_source("local now_us\n" + extend_short_expiries(source))


class SimulatedStore(OperatorStore):
    """A store for the scripts of :func:`use_simulated_clock`. Each call takes one microsecond."""

    def __init__(self, connection: RedisConnection) -> None:
        super().__init__(connection)
        self.now_us = 0
        #: Whether to run the next script twice, as a client does after a lost reply.
        self.loses_next_reply = False
        #: After this many scripts, all others fail, as for a process that is killed.
        self.calls_until_kill = math.inf

    def time(self) -> float:
        """Replace ``time.time()``, with a resolution of one millisecond."""
        return self.now_us // 1000 / 1000

    def run_script(self, name: str, *arguments: Argument | None, keys: Sequence[str] = ()) -> Reply:
        if self.calls_until_kill <= 0:
            raise ConnectionLost("killed")
        self.calls_until_kill -= 1
        if self.loses_next_reply:
            self.loses_next_reply = False
            self.run_script(name, *arguments, keys=keys)
        self.now_us += 1
        return super().run_script(name, *arguments, self.now_us, keys=keys)

    def take_snapshot(self) -> Snapshot:
        reply = self.connection.execute("EVAL", SNAPSHOT_SCRIPT, 0, self.keys.prefix)
        return Snapshot(*json.loads(reply))
