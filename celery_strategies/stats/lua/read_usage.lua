-- Read what a worker needs to add a report to a queue's statistics.
-- ARGV: prefix, queue
-- Returns: {the time in ms, the version and the totals (both optional), the two hashes of _stats.lua}
-- Safe to repeat: it only reads.

local queue = ARGV[2]
local version, totals = unpack(call('HMGET', keys.usage(queue), 'version', 'totals'))
local outcomes, failures = call('HGETALL', keys.stats(queue)), call('HGETALL', keys.usage_failures(queue))
return { clock.now_ms, version, totals, outcomes, failures }
