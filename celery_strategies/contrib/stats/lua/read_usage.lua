-- Read what a worker needs to compact a queue's log of updates.
-- ARGV: prefix, queue
-- Returns: {the time in ms, the version, the totals, the log}, of which the last three are optional
-- Safe to repeat: it only reads.

local queue = ARGV[2]
local version, totals = unpack(call('HMGET', keys.usage(queue), 'version', 'totals'))
return { clock.now_ms, version, totals, call('GET', keys.usage_log(queue)) }
