-- Make jobs available whose ETA has passed, or whose rate limit or pause now allows them.
-- ARGV: prefix, the worker's time (Unix ms), worker id (optional), queue, ...
-- Returns: {milliseconds until the worker must call again, or nil if nothing is scheduled; 1 if the outbox has jobs;
--   the queue that has used up the batch, or nil. The next call must begin after that queue.}
-- Safe to repeat: each call promotes the next batch.

-- Queues are checked in groups of this size, because most have nothing scheduled.
local GROUP_SIZE = 16

local candidates = {}
for first = 4, #ARGV, GROUP_SIZE do
  local group = { unpack(ARGV, first, math.min(first + GROUP_SIZE - 1, #ARGV)) }
  local group_keys = {}
  for i, queue in ipairs(group) do
    group_keys[2 * i - 1] = keys.timers(queue)
    group_keys[2 * i] = keys.scheduled(queue)
  end
  if call('EXISTS', unpack(group_keys)) > 0 then
    for _, queue in ipairs(group) do
      candidates[#candidates + 1] = queue
    end
  end
end
if #candidates == 0 then
  return { false, call('EXISTS', keys.outbox), false } -- Before the other modules are loaded, which takes long.
end

local budget = require('budget')
local classifier = require('classifier')
local limit_rules = require('limit_rules')
local limits = require('limits')
local scheduled = require('scheduled')
local workers = require_lazily('workers')

local worker_time_ms = tonumber(ARGV[2])
local worker_id = ARGV[3]
this_call.promoter = worker_id

-- Plans of two workers that differ by no more than this are for the same time.
local PLAN_TOLERANCE_MS = 10
-- How much later than a queue's promoter its other workers call, in case the promoter has died.
local FALLBACK_DELAY_MS = 250
-- A time that is further ahead than this has no promoter. Such times are too rare to cost much.
local MAX_PLAN_MS = 1000

-- How many more messages and timers this call may handle.
local remaining = 100

-- Enqueue a queue's due jobs. Returns the milliseconds until the next call is needed, or math.huge if nothing is
-- scheduled.
local function promote_jobs(queue)
  local count, next_due_ms = scheduled.drain(queue, worker_time_ms, remaining, classifier.enqueue_due)
  remaining = remaining - count
  return next_due_ms and next_due_ms - worker_time_ms or 0
end

-- Re-evaluate the next batch of a queue's timers if queues.request_timer_review() has asked for that. Drops each rule
-- whose author has left and, after a clock step, each retry delay. The slot that fetches the job then stores the
-- current value. Returns whether more batches remain.
local function review_timers(queue)
  local cursor, clock_stepped = unpack(call('HMGET', keys.state(queue), 'review_cursor', 'review_clock'))
  if not cursor or remaining <= 0 then
    return cursor ~= false
  end
  local next_cursor, entries = unpack(call('ZSCAN', keys.timers(queue), cursor:match('^%d+$') or 0, 'COUNT', 50))
  for i = 1, #entries, 2 do
    local limit_id = entries[i]
    if clock_stepped and ids.is_job_limit(limit_id) then
      limit_rules.resume(limit_id)
    end
    limit_rules.drop_if_orphaned(limit_id)
    limits.mark_changed(limit_id)
    remaining = remaining - 1
  end
  if next_cursor == '0' then
    call('HDEL', keys.state(queue), 'review_cursor', 'review_clock')
  else
    call('HSET', keys.state(queue), 'review_cursor', next_cursor)
  end
  return next_cursor ~= '0'
end

-- Delete a queue's due timers, run review_timers(), and unblock the waiters of those limits. Returns the milliseconds
-- until the next call is needed: 0 or less for at once, math.huge if there are no timers.
local function fire_timers(queue)
  local key = keys.timers(queue)
  for _, limit_id in ipairs(call('ZRANGEBYSCORE', key, '-inf', clock.now_ms, 'LIMIT', 0, remaining)) do
    call('ZREM', key, limit_id)
    limits.mark_changed(limit_id)
    remaining = remaining - 1
  end
  local is_reviewing = review_timers(queue)
  limits.unblock_changed()
  if is_reviewing then
    return 0
  end
  return (call('ZRANGE', key, 0, 0, 'WITHSCORES')[2] or math.huge) - clock.now_ms
end

-- Return when this worker must call for a queue whose next job or timer is due in `delay_ms`. The first worker to plan
-- for a time is the queue's promoter, and the others call later. Otherwise all of them would call for every job.
local function plan_call(queue, delay_ms)
  if worker_id == '' or delay_ms <= 0 or delay_ms > MAX_PLAN_MS then
    return delay_ms
  end
  local key = keys.promoter(queue)
  local due_ms = clock.now_ms + math.ceil(delay_ms)
  local planned_ms, promoter = (call('GET', key) or ''):match('^(%d+) (.*)$')
  planned_ms = tonumber(planned_ms) or 0
  -- A plan for a time that has passed is void. Its worker may have called already, and found nothing more to plan.
  local is_planned = planned_ms > clock.now_ms and math.abs(planned_ms - due_ms) <= PLAN_TOLERANCE_MS
  if is_planned and promoter == worker_id then
    return delay_ms
  elseif is_planned and workers.has_recent_heartbeat(promoter) then
    return delay_ms + FALLBACK_DELAY_MS
  end
  call('SET', key, ('%.0f %s'):format(due_ms, worker_id), 'PX', MAX_PLAN_MS)
  return delay_ms
end

local delay_ms = math.huge
for _, queue in ipairs(candidates) do
  local timer_delay_ms = call('EXISTS', keys.timers(queue)) == 1 and fire_timers(queue) or math.huge
  delay_ms = math.min(delay_ms, plan_call(queue, math.min(timer_delay_ms, promote_jobs(queue))))
  if remaining <= 0 or not budget.has_remaining() then
    return { 0, call('EXISTS', keys.outbox), queue }
  end
end
return { delay_ms < math.huge and math.max(0, math.ceil(delay_ms)), call('EXISTS', keys.outbox), false }
