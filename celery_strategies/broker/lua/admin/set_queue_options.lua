-- Replace the configured options of a queue, until the next heartbeat of a worker that consumes the queue.
-- ARGV: prefix, queue, options (JSON; QueueOptions in `models`)
-- Returns: 1 if unblock_tenants.lua must run next, else 0
-- Safe to repeat: the call only overwrites state.
return require('declarations').apply(ARGV[2], ARGV[3]) and 1 or 0
