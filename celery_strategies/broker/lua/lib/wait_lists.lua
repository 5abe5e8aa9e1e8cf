-- The subqueues that wait for a limit, in one sorted set for each limit and queue. Higher priorities go first.
--
-- A tenant limit's wait list is in order of arrival. A task limit's wait list is a fair queue of its own, with a
-- virtual time for each priority, so that tenants share the limit by weight.
local call = require('commands').call
local clock = require('clock')
local fair_share = require('fair_share')
local ids = require('ids')
local keys = require('keys')

local wait_lists = {}

-- Larger than any position, so that a wait list is ordered by priority first.
local PRIORITY_SCALE = 1e14
-- The virtual time that one job costs at weight 1, and at most.
local DEFAULT_STEP, MAX_STEP = 10080, 1e7

-- Convert a fair share stride to the coarser virtual time of a wait list.
local function to_step(stride)
  return math.max(1, math.min(MAX_STEP, math.floor(DEFAULT_STEP * stride / fair_share.DEFAULT_STRIDE + 0.5)))
end

-- Return the field of the queue's state hash with a throttled subqueue's position, which outlasts an unblocking.
local function position_field(priority, subqueue)
  return 'position:' .. ids.waiter(priority, subqueue)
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

-- Put a throttled subqueue on its task limit's wait list, one stride after the list's virtual time.
function wait_lists.join(queue, priority, subqueue)
  local tenant, limit_id = ids.parse_subqueue(subqueue)
  local virtual_time = tonumber(call('HGET', keys.limit(limit_id), time_field(queue, priority))) or 0
  -- The fraction breaks ties in order of arrival, and a subqueue keeps it from one job to the next.
  local previous = tonumber(call('HGET', keys.state(queue), position_field(priority, subqueue)))
  local tie_breaker = previous and previous % 1 or math.min(call('ZCARD', keys.wait_list(queue, limit_id)), 7) / 8
  local position = virtual_time + to_step(fair_share.get_stride(queue, priority, tenant)) + tie_breaker
  call('HSET', keys.state(queue), position_field(priority, subqueue), position)
  wait_lists.add(limit_id, queue, priority, subqueue, position)
end

-- Advance the virtual time of a task limit's wait list to the position of the throttled subqueue just served. The time
-- never goes back.
function wait_lists.advance_time(queue, priority, subqueue)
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
local function prune(limit_id, queue)
  if call('EXISTS', keys.wait_list(queue, limit_id)) == 0 then
    call('SREM', keys.blocked_queues(limit_id), queue)
    call('ZREM', keys.timers(queue), limit_id)
  end
end

-- Remove a subqueue from a limit's wait list without unblocking it. If it was the last waiter, prune() the queue.
function wait_lists.remove(limit_id, queue, priority, subqueue)
  if call('ZREM', keys.wait_list(queue, limit_id), ids.waiter(priority, subqueue)) == 1 then
    prune(limit_id, queue)
  end
end

-- Delete the stored position of a throttled subqueue. The caller must check that the subqueue is empty.
function wait_lists.forget_position(queue, priority, subqueue)
  call('HDEL', keys.state(queue), position_field(priority, subqueue))
end

-- Take the first subqueue off a limit's wait list, and make its tenant eligible. A throttled subqueue joins its
-- tenant's unblocked set, and is served in the tenant's turn. Returns false if the wait list was empty. The caller must
-- check that the limit has capacity. Calls prune() in either case.
function wait_lists.unblock_first(limit_id, queue)
  local waiter = call('ZPOPMIN', keys.wait_list(queue, limit_id))[1]
  prune(limit_id, queue)
  if not waiter then
    return false
  end
  local priority, subqueue = ids.parse_waiter(waiter)
  local tenant, throttled_by = ids.parse_subqueue(subqueue)
  if throttled_by then
    call('ZADD', keys.unblocked(queue, priority, tenant), 'NX', clock.now_us, subqueue)
  end
  wait_lists.unblock_tenant(queue, priority, tenant)
  return true
end

-- Make a tenant eligible, unless it already is. If its own limit has no capacity, the next fetch blocks it again. A
-- blocked tenant leaves that limit's wait list. Always adds the queue to fair_share.activated_queues.
function wait_lists.unblock_tenant(queue, priority, tenant)
  local score = fair_share.get_score(queue, priority, tenant)
  if score == fair_share.BLOCKED then
    wait_lists.remove(ids.tenant_limit(queue, tenant), queue, priority, tenant)
  end
  if not score or score == fair_share.BLOCKED then
    fair_share.activate(queue, priority, tenant)
  end
  fair_share.activated_queues[queue] = true
end

return wait_lists
