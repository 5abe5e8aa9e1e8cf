-- Append a worker's report to a queue's log, together with what the scripts have counted since the last one. A line of
-- the log is a JSON array: the time in ms, the report, and the two hashes of _stats.lua.
-- ARGV: prefix, queue, worker id, report number, report (JSON)
-- Returns: 1 if the caller should compact the log, else 0
-- Safe to repeat: a report is ignored unless its number is higher than the worker's last.
local stats = require('stats')

-- Readers go through the whole log. A compaction reads and writes about as many bytes as this.
local MAX_LOG_BYTES, MAX_LOG_AGE_MS = 12000, 120000
-- The number is not in the worker's hash, because the outage that loses a reply may also end the worker's lease.
local NUMBER_TTL_SECONDS = 3600

local queue, worker_id, number, report = unpack(ARGV, 2, 5)
local number_key = keys.usage_report_number(worker_id)
if tonumber(number) <= (tonumber(redis.call('MGET', number_key)[1]) or 0) then
  return 0
end
redis.call('SET', number_key, number, 'EX', NUMBER_TTL_SECONDS)
local counts = cjson.encode({ call('HGETALL', keys.stats(queue)), call('HGETALL', keys.usage_failures(queue)) })
stats.delete(queue)
local size = call('APPEND', keys.usage_log(queue), '[' .. clock.now_ms .. ',' .. report .. ',' .. counts .. ']\n')
call('PEXPIRE', keys.usage_log(queue), stats.TTL_MS)
local compacted_at_ms = (tonumber(call('HGET', keys.usage(queue), 'version')) or 0) / 1000
local is_due = size > MAX_LOG_BYTES or math.abs(clock.now_ms - compacted_at_ms) > MAX_LOG_AGE_MS
return is_due and 1 or 0
