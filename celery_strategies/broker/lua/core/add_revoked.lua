-- Record revoked tasks for workers that connect later, and drop expired and surplus records. A slot sees a scheduled
-- job again only when it is due, so the time to live counts from the latest ETA or timer of the given queues.
-- ARGV: prefix, time to live (seconds), the most records to keep, queues (JSON array), task id, ...
-- Returns: nil
-- Safe to repeat: the call only overwrites state.
local call = require('commands').call
local clock = require('clock')
local keys = require('keys')
local memory = require('memory')

-- A small server keeps fewer records. Running workers still know the others, as in Celery.
local MEMORY_SHARE, RECORD_BYTES, MIN_RECORDS = 0.1, 150, 1000
local max_records = memory.count_fitting(MEMORY_SHARE, RECORD_BYTES, MIN_RECORDS, tonumber(ARGV[3]))
local ttl, queue_names = ARGV[2], cjson.decode(ARGV[4])
-- An indefinite pause has a timer too.
local MAX_DELAY_MS = 3650 * clock.DAY_MS

-- Return the highest score of a sorted set, or nil if it is empty.
local function get_last_score(key)
  return tonumber(call('ZREVRANGE', key, 0, 0, 'WITHSCORES')[2])
end

local last_due_ms = clock.now_ms
for _, queue in ipairs(queue_names) do
  last_due_ms =
    math.max(last_due_ms, get_last_score(keys.scheduled(queue)) or 0, get_last_score(keys.timers(queue)) or 0)
end
local expires_at = math.floor(math.min(last_due_ms, clock.now_ms + MAX_DELAY_MS) / 1000) + ttl
for i = 5, #ARGV do
  -- Without queues, a worker only repeats what it has learned from others, which must not prolong a record.
  call('ZADD', keys.revoked, #queue_names > 0 and 'GT' or 'NX', expires_at, ARGV[i])
end
call('ZREMRANGEBYSCORE', keys.revoked, '-inf', clock.now_seconds)
call('ZREMRANGEBYRANK', keys.revoked, 0, -max_records - 1)
