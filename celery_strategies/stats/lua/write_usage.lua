-- Store the totals and buckets to which a worker has added its report, and subtract the counts that it has included.
-- ARGV: prefix, queue, worker id, report number, the version from read_usage.lua (optional), totals, number of buckets,
--   length of the first hash, then for each bucket: name, seconds to live, value; then the two hashes that were read
-- Returns: 1, or 0 if another worker has written since that read
-- Safe to repeat: a report is ignored unless its number is higher than the worker's last.
local stats = require('stats')

local queue, number_key, number, version, totals = ARGV[2], keys.usage_report_number(ARGV[3]), unpack(ARGV, 4, 6)
local FIRST_BUCKET = 9
local first_outcome = FIRST_BUCKET + 3 * ARGV[7]
local first_failure = first_outcome + ARGV[8]
-- The number is not in the worker's hash, because the outage that loses a reply may also end the worker's lease.
local NUMBER_TTL_SECONDS = 3600

-- Subtract the counts in a range of ARGV from a hash. Jobs may have ended since the worker has read it.
local function subtract(key, first, last)
  for i = first, last, 2 do
    local left = (tonumber(call('HGET', key, ARGV[i])) or 0) - (tonumber(ARGV[i + 1]) or 0)
    commands.set_or_delete(key, ARGV[i], left > 0 and left)
  end
end

if tonumber(number) <= (tonumber(redis.call('MGET', number_key)[1]) or 0) then
  return 1
elseif (call('HGET', keys.usage(queue), 'version') or '') ~= version then
  return 0
end
redis.call('SET', number_key, number, 'EX', NUMBER_TTL_SECONDS)
call('HSET', keys.usage(queue), 'version', clock.now_us, 'totals', totals)
call('PEXPIRE', keys.usage(queue), stats.TTL_MS)
for i = FIRST_BUCKET, first_outcome - 1, 3 do
  redis.call('SET', keys.usage_bucket(queue, ARGV[i]), ARGV[i + 2], 'EX', ARGV[i + 1])
end
subtract(keys.stats(queue), first_outcome, first_failure - 1)
subtract(keys.usage_failures(queue), first_failure, #ARGV)
if call('EXISTS', keys.stats(queue), keys.usage_failures(queue)) > 0 then
  stats.set_time(queue)
end
call('ZADD', keys.usage_queues, clock.now_ms, queue)
call('ZREMRANGEBYSCORE', keys.usage_queues, '-inf', clock.now_ms - stats.TTL_MS)
call('PEXPIRE', keys.usage_queues, stats.TTL_MS)
return 1
