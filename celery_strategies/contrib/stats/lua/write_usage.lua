-- Store the totals and buckets to which a worker has added the first updates of a queue's log, and remove those.
-- ARGV: prefix, queue, the version from read_usage.lua (optional), the length of the log that was read, totals, then
--   for each bucket: name, seconds to live, value
-- Returns: nil
-- Safe to repeat: the call does nothing if the version has changed, as it has if another worker was first.
local stats = require('stats')

local queue, version, log_length, totals = unpack(ARGV, 2, 5)
local FIRST_BUCKET = 6

if (call('HGET', keys.usage(queue), 'version') or '') ~= version then
  return
end
call('HSET', keys.usage(queue), 'version', clock.now_us, 'totals', totals)
call('PEXPIRE', keys.usage(queue), stats.TTL_MS)
for i = FIRST_BUCKET, #ARGV, 3 do
  redis.call('SET', keys.usage_bucket(queue, ARGV[i]), ARGV[i + 2], 'EX', ARGV[i + 1])
end
local later_updates = (call('GET', keys.usage_log(queue)) or ''):sub(log_length + 1)
if later_updates == '' then
  call('DEL', keys.usage_log(queue))
else
  call('SET', keys.usage_log(queue), later_updates, 'PX', stats.TTL_MS)
end
call('ZADD', keys.usage_queues, clock.now_ms, queue)
call('ZREMRANGEBYSCORE', keys.usage_queues, '-inf', clock.now_ms - stats.TTL_MS)
call('PEXPIRE', keys.usage_queues, stats.TTL_MS)
