-- The subqueues that wait for a limit, in one sorted set for each limit and queue. Higher priorities go first.
--
-- A tenant limit's wait list is in order of arrival. A task limit's wait list is a fair queue of its own, with a
-- virtual time for each priority, so that tenants share the limit by weight. As in _fair_share.lua, a tenant that holds
-- more than its share of the limit's concurrency is passed over.
local call = require('commands').call
local clock = require('clock')
local fair_share = require('fair_share')
local ids = require('ids')
local keys = require('keys')
local queues = require('queues')
local running = require('running')

local wait_lists = {}

-- Larger than any position, so that a wait list is ordered by priority first.
local PRIORITY_SCALE = 1e14
-- The virtual time that one job costs at weight 1, and at most.
local DEFAULT_STEP, MAX_STEP = 10080, 1e7
-- How many waiters with running jobs are compared for one free place.
local MAX_COMPARED = 64
-- If no slot fetches an unblocked waiter within this time, the next one is unblocked too. A tenant that is passed over
-- may not get a slot for hours, and must not keep the limit from the others.
local UNBLOCK_DELAY_MS = 100
-- How often a waiter is checked whose turn is near: see postpone_timer().
local RECHECK_MS = 500

-- Convert a fair share stride to the coarser virtual time of a wait list.
local function to_step(stride)
  return math.max(1, math.min(MAX_STEP, math.floor(DEFAULT_STEP * stride / fair_share.DEFAULT_STRIDE + 0.5)))
end

-- Return the field of the queue's state hash with a throttled subqueue's position, which outlasts an unblocking.
local function position_field(priority, subqueue)
  return 'position:' .. ids.waiter(priority, subqueue)
end

-- Return the field of the queue's state hash that is set if a subqueue was overtaken since its last job.
local function overtaken_field(priority, subqueue)
  return 'overtaken:' .. ids.waiter(priority, subqueue)
end

-- Return the field of the queue's state hash with the waiter that a limit has unblocked last, while others remain.
local function unblocked_field(limit_id)
  return 'unblocked:' .. limit_id
end

-- Return the field of a limit's hash with the virtual time of its wait list for a queue and priority.
local function time_field(queue, priority)
  return 'time:' .. priority .. ':' .. queue
end

-- Add a subqueue to a limit's wait list, or move it, at a position within its priority. Also adds the queue to the
-- limit's blocked queues. Does not block the subqueue in the index.
function wait_lists.add(limit_id, queue, priority, subqueue, position)
  call('ZADD', keys.wait_list(queue, limit_id), priority * PRIORITY_SCALE + position, ids.waiter(priority, subqueue))
  call('SADD', keys.blocked_queues(limit_id), queue)
end

-- Return a throttled subqueue's virtual finish time on the wait list of its task limit, or 0 if none is stored.
function wait_lists.get_position(queue, priority, subqueue)
  return tonumber(call('HGET', keys.state(queue), position_field(priority, subqueue))) or 0
end

-- Put a throttled subqueue on its task limit's wait list, one stride after the list's virtual time. One that was
-- passed over may make up some turns.
function wait_lists.join(queue, priority, subqueue)
  local tenant, limit_id = ids.parse_subqueue(subqueue)
  local virtual_time = tonumber(call('HGET', keys.limit(limit_id), time_field(queue, priority))) or 0
  -- The fraction breaks ties in order of arrival, and a subqueue keeps it from one job to the next.
  local previous = tonumber(call('HGET', keys.state(queue), position_field(priority, subqueue)))
  local tie_breaker = previous and previous % 1 or math.min(call('ZCARD', keys.wait_list(queue, limit_id)), 7) / 8
  local step = to_step(fair_share.get_stride(queue, priority, tenant))
  local lag = virtual_time - math.floor(previous or virtual_time)
  local credit = lag > 0 and math.min(lag, constants.CATCH_UP_TURNS * running.count(limit_id) * step) or 0
  local position = virtual_time - credit + step + tie_breaker
  call('HSET', keys.state(queue), position_field(priority, subqueue), position)
  wait_lists.add(limit_id, queue, priority, subqueue, position)
end

-- Put an unblocked subqueue back at its position, because others have used up its task limit before its turn came.
function wait_lists.put_back(queue, priority, subqueue)
  local _, limit_id = ids.parse_subqueue(subqueue)
  call('HSET', keys.state(queue), overtaken_field(priority, subqueue), 1)
  wait_lists.add(limit_id, queue, priority, subqueue, wait_lists.get_position(queue, priority, subqueue))
end

-- Advance the virtual time of a task limit's wait list to the position of the throttled subqueue just served. The time
-- never goes back. Also forgets that the subqueue was overtaken.
function wait_lists.advance_time(queue, priority, subqueue)
  call('HDEL', keys.state(queue), overtaken_field(priority, subqueue))
  local _, limit_id = ids.parse_subqueue(subqueue)
  local key, field = keys.limit(limit_id), time_field(queue, priority)
  local position = math.floor(wait_lists.get_position(queue, priority, subqueue))
  if position > (tonumber(call('HGET', key, field)) or 0) then
    local is_new = call('EXISTS', key) == 0
    call('HSET', key, field, position)
    if is_new then
      call('PEXPIRE', key, clock.DAY_MS)
    end
  end
end

-- Move a throttled subqueue forward on its task limit's wait list by the `stride` of a job, if it is listed.
function wait_lists.refund(queue, priority, subqueue, stride)
  local _, limit_id = ids.parse_subqueue(subqueue)
  if call('ZSCORE', keys.wait_list(queue, limit_id), ids.waiter(priority, subqueue)) then
    local position = wait_lists.get_position(queue, priority, subqueue) - to_step(stride)
    call('HSET', keys.state(queue), position_field(priority, subqueue), position)
    wait_lists.add(limit_id, queue, priority, subqueue, position)
  end
end

-- Make a throttled subqueue the first of its priority on its task limit's wait list, if it is listed.
function wait_lists.move_to_front(queue, priority, subqueue)
  local _, limit_id = ids.parse_subqueue(subqueue)
  local key = keys.wait_list(queue, limit_id)
  if call('ZSCORE', key, ids.waiter(priority, subqueue)) then
    local lowest = (priority - 0.5) * PRIORITY_SCALE -- Refunds can make a position negative.
    local first, score = unpack(call('ZRANGEBYSCORE', key, lowest, '+inf', 'WITHSCORES', 'LIMIT', 0, 1))
    if first ~= ids.waiter(priority, subqueue) then
      local position = score - priority * PRIORITY_SCALE - 1
      call('HSET', keys.state(queue), position_field(priority, subqueue), position)
      wait_lists.add(limit_id, queue, priority, subqueue, position)
    end
  end
end

-- If a limit's wait list in a queue is empty, remove the queue from the limit's blocked queues, and delete the timer.
-- Returns whether it is empty.
local function prune(limit_id, queue)
  local is_empty = call('EXISTS', keys.wait_list(queue, limit_id)) == 0
  if is_empty then
    call('SREM', keys.blocked_queues(limit_id), queue)
    call('ZREM', keys.timers(queue), limit_id)
    call('HDEL', keys.state(queue), unblocked_field(limit_id))
  end
  return is_empty
end

-- Remove a subqueue from a limit's wait list without unblocking it. If it was the last waiter, prune() the queue.
function wait_lists.remove(limit_id, queue, priority, subqueue)
  if call('ZREM', keys.wait_list(queue, limit_id), ids.waiter(priority, subqueue)) == 1 then
    prune(limit_id, queue)
  end
end

-- Delete the stored position of a throttled subqueue. The caller must check that the subqueue is empty.
function wait_lists.forget_position(queue, priority, subqueue)
  call('HDEL', keys.state(queue), position_field(priority, subqueue), overtaken_field(priority, subqueue))
  fair_share.clear_overdue(queue, priority, subqueue)
end

-- Return the first member of a limit's wait list whose tenant is not passed over, given its running jobs of the limit.
-- The search ends when that tenant has none, and at the end of the highest priority.
local function select_by_load(limit_id, queue)
  local waiters, loads, level = call('ZRANGE', keys.wait_list(queue, limit_id), '0', MAX_COMPARED - 1), {}, math.huge
  local best = 1
  for i, waiter in ipairs(waiters) do
    local priority, subqueue = ids.parse_waiter(waiter)
    if #waiters == 1 or priority ~= ids.parse_waiter(waiters[1]) then
      break
    end
    local tenant = ids.parse_subqueue(subqueue)
    local count, weight = running.count_tenant(limit_id, tenant), fair_share.get_weight(queue, priority, tenant)
    loads[i], level = count / weight, math.min(level, (count + 1) / weight)
    while best < i and fair_share.is_passed_over(loads[best], level) do
      best = best + 1
    end
    if loads[best] == 0 then
      break
    end
  end
  return waiters[best]
end

-- Take the next subqueue off a limit's wait list, and make its tenant eligible: the first, or with `by_load` the first
-- that is not passed over. A throttled subqueue joins its tenant's unblocked set, and is served in the tenant's turn.
-- Returns false if the wait list was empty. The caller must check that the limit has capacity. Calls prune(), and
-- sets the limit's timer if waiters remain.
function wait_lists.unblock_next(limit_id, queue, by_load)
  local key = keys.wait_list(queue, limit_id)
  local waiter = by_load and select_by_load(limit_id, queue) or call('ZRANGE', key, '0', '0')[1]
  if waiter then
    call('ZREM', key, waiter)
  end
  if not prune(limit_id, queue) then
    queues.set_timer(queue, limit_id, clock.now_ms + UNBLOCK_DELAY_MS)
    call('HSET', keys.state(queue), unblocked_field(limit_id), waiter)
  end
  if not waiter then
    return false
  end
  local priority, subqueue = ids.parse_waiter(waiter)
  local tenant, throttled_by = ids.parse_subqueue(subqueue)
  if throttled_by then
    call('ZADD', keys.unblocked(queue, priority, tenant), 'NX', clock.now_us, subqueue)
    -- A tenant that fills its share with other jobs would be passed over whenever the limit has capacity.
    local was_overtaken = call('HEXISTS', keys.state(queue), overtaken_field(priority, subqueue)) == 1
    if was_overtaken and running.count_tenant(throttled_by, tenant) == 0 then
      fair_share.mark_overdue(queue, priority, subqueue)
    end
  end
  wait_lists.unblock_tenant(queue, priority, tenant)
  return true
end

-- Set a limit's due timer again if the waiter that it has unblocked last will get one of the next free slots.
-- Returns whether it has done so. Unblocking more waiters would let the order of the turns decide who gets the limit,
-- and a tenant that also has other jobs would always lose.
function wait_lists.postpone_timer(limit_id, queue)
  local waiter = call('HGET', keys.state(queue), unblocked_field(limit_id))
  if not waiter then
    return false
  end
  local priority, subqueue = ids.parse_waiter(waiter)
  local next_waiter = call('ZRANGE', keys.wait_list(queue, limit_id), '0', '0')[1]
  if next_waiter and ids.parse_waiter(next_waiter) < priority then
    return false -- A more urgent job has begun to wait since.
  end
  local tenant = ids.parse_subqueue(subqueue)
  -- At most one timer is thus postponed for a tenant, however many limits it waits for.
  local is_first = call('ZRANGE', keys.unblocked(queue, priority, tenant), '0', '0')[1] == subqueue
  -- Due jobs go first, and may take all of the tenant's turns for hours.
  local has_due = call('EXISTS', keys.due(queue, priority, tenant)) == 1
  if has_due or not (is_first and fair_share.is_turn_near(queue, priority, tenant)) then
    return false
  end
  queues.set_timer(queue, limit_id, clock.now_ms + RECHECK_MS)
  return true
end

-- Make a tenant eligible, unless it already is. If its own limit has no capacity, the next fetch blocks it again. A
-- blocked tenant leaves that limit's wait list. Always marks the queue as activated.
function wait_lists.unblock_tenant(queue, priority, tenant)
  local score = fair_share.get_score(queue, priority, tenant)
  if score == fair_share.BLOCKED then
    wait_lists.remove(ids.tenant_limit(queue, tenant), queue, priority, tenant)
  end
  if not score or score == fair_share.BLOCKED then
    fair_share.activate(queue, priority, tenant, not score)
  end
  fair_share.mark_activated(queue)
end

return wait_lists
