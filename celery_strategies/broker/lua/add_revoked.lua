-- Record revoked tasks for workers that connect later, and drop expired and surplus records.
-- ARGV: prefix, time to live (seconds), the most records to keep, task id, ...
-- Returns: nil
-- Safe to repeat: the call only overwrites state.
local call = require('commands').call
local clock = require('clock')
local keys = require('keys')

local ttl, max_records = ARGV[2], ARGV[3]
for i = 4, #ARGV do
  call('ZADD', keys.revoked, 'NX', clock.now_seconds + ttl, ARGV[i])
end
call('ZREMRANGEBYSCORE', keys.revoked, '-inf', clock.now_seconds)
call('ZREMRANGEBYRANK', keys.revoked, 0, -max_records - 1)
call('EXPIRE', keys.revoked, ttl)
