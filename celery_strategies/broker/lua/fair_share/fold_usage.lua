-- Replace a queue's usage ledger with one to which the caller has added the first reports of the list, and drop those.
-- ARGV: prefix, queue, the version of the ledger that the caller has read (optional), the number of reports, then the
--   ledger's fields and values
-- Returns: 1, or 0 if the ledger has changed since the caller read it
-- Safe to repeat: the first call changes the version.
local call = require('commands').call
local clock = require('clock')
local keys = require('keys')
local stats = require('stats')

local queue, version, report_count = ARGV[2], ARGV[3], ARGV[4]
local FIRST_FIELD_ARGUMENT = 5
local key = keys.usage(queue)

if (call('HGET', key, 'version') or '') ~= version then
  return 0
end
call('HSET', key, 'version', clock.now_us, unpack(ARGV, FIRST_FIELD_ARGUMENT))
call('PEXPIRE', key, stats.TTL_MS)
call('ZADD', keys.usage_queues, clock.now_ms, queue)
call('ZREMRANGEBYSCORE', keys.usage_queues, '-inf', clock.now_ms - stats.TTL_MS)
call('PEXPIRE', keys.usage_queues, stats.TTL_MS)
call('LTRIM', keys.usage_reports(queue), report_count, -1)
return 1
