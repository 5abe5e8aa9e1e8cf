-- Make jobs available whose ETA has passed, or whose rate limit or pause now allows them.
-- ARGV: prefix, queue, ...
-- Returns: milliseconds until the next such time, or nil if nothing is scheduled
-- Safe to repeat: each call promotes the next batch.
local clock = require('clock')
local keys = require('keys')
local limits = require('limits')
local scheduled = require('scheduled')

local BATCH_SIZE = 100
local now, next_due = clock.now_ms, math.huge

-- Return the lowest score of a sorted set, or infinity if the set is empty.
local function get_lowest_score(key)
  return redis.call('ZRANGE', key, 0, 0, 'WITHSCORES')[2] or math.huge
end

for i = 2, #ARGV do
  scheduled.promote(ARGV[i], now, BATCH_SIZE)
  next_due = math.min(next_due, get_lowest_score(keys.scheduled(ARGV[i])))
end
for _, limit_id in ipairs(redis.call('ZRANGEBYSCORE', keys.limit_timers, '-inf', now, 'LIMIT', 0, BATCH_SIZE)) do
  redis.call('ZREM', keys.limit_timers, limit_id)
  limits.mark_changed(limit_id)
end
limits.finish()
next_due = math.min(next_due, get_lowest_score(keys.limit_timers))
return next_due < math.huge and math.max(0, next_due - now) or nil
