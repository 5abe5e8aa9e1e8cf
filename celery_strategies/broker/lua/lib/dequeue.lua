-- Take the next job from a queue that has options: tenants, limits, a pause or a single active consumer.
-- Requires `classifier` and `locks` only when the queue needs them, because loading a module takes time in every call.
local clock = require('clock')
local fair_share = require('fair_share')
local ids = require('ids')
local keys = require('keys')
local limits = require('limits')

local dequeue = {}

-- How many subqueues one call may block. A limit that was just set may apply to thousands; the next fetch continues.
local MAX_BLOCKED_PER_CALL = 100
-- A fetch classifies a small backlog completely. It leaves most of a large one to the sidecar.
local SMALL_BACKLOG, MIN_CLASSIFIED = 100, 10

-- Pop the next message of a subqueue and charge its tenant. Returns false if the list was deleted from outside.
local function pop_subqueue(queue, priority, subqueue, finish_time)
  local list = keys.jobs(queue, priority, subqueue)
  local tenant, throttled_by = ids.parse_subqueue(subqueue)
  local virtual_time, cost = fair_share.get_time_and_cost(queue, priority, tenant)
  local message = redis.call('RPOP', list)
  if redis.call('EXISTS', list) == 0 then
    fair_share.remove(queue, priority, subqueue)
  elseif throttled_by then
    limits.block_subqueue(throttled_by, queue, priority, subqueue, clock.precise_ms)
  else
    redis.call('ZADD', keys.subqueues(queue, priority), finish_time + cost, subqueue)
  end
  if message then
    fair_share.adjust_size(queue, -1)
    if not throttled_by then -- A throttled job was charged at its first fetch.
      fair_share.advance_time(queue, priority, virtual_time, finish_time)
    end
  end
  return message
end

-- Return the states of limits by id if all have capacity. Otherwise return nil and the id of the first that has none.
local function check_limits(limit_ids, options)
  local states = {}
  for _, limit_id in ipairs(limit_ids) do
    states[limit_id] = limits.get_state(limit_id, options)
    if not states[limit_id].has_capacity then
      return nil, limit_id
    end
  end
  return states
end

-- Pop the next job of a priority in fair share order, blocking each subqueue on the way whose limit has no capacity.
-- Returns the message, its subqueue and the states of the limits to acquire, or nil if no job may run.
local function pop_eligible(queue, priority, options)
  for _ = 1, MAX_BLOCKED_PER_CALL do
    local subqueue, finish_time = fair_share.peek(queue, priority)
    if not subqueue then
      return nil
    end
    local tenant, throttled_by = ids.parse_subqueue(subqueue)
    local limit_ids = { throttled_by }
    if options.has_limits and tenant ~= ids.NO_TENANT then
      limit_ids[#limit_ids + 1] = ids.tenant_limit(queue, tenant)
    end
    local states, exhausted = check_limits(limit_ids, options)
    local message = states and pop_subqueue(queue, priority, subqueue, finish_time)
    if message then
      return message, subqueue, states
    elseif exhausted then
      -- A throttled subqueue that was unblocked in vain returns to the front of the wait list.
      local since_ms = throttled_by and (finish_time - limits.UNBLOCKED_SCORE) / 1e6 or clock.now_ms
      limits.block_subqueue(exhausted, queue, priority, subqueue, since_ms)
    end
    for _, limit_id in ipairs(limit_ids) do
      limits.unblock_waiters(limit_id)
    end
  end
  fair_share.activated_queues[queue] = true
end

-- Classify a bounded number of new messages, so that their tenants compete in this fetch.
local function classify_new(queue, priorities, lists, options)
  local classifier, budget = require('classifier'), SMALL_BACKLOG
  for i, list in ipairs(lists) do
    local batch_size = redis.call('LLEN', list) <= budget and budget or MIN_CLASSIFIED
    budget = math.max(MIN_CLASSIFIED, budget - classifier.classify(queue, priorities:sub(i, i), options, batch_size))
  end
end

-- Acquire each limit in `states` that has a rule, and record it in the reservation.
local function acquire_limits(reservation, states)
  for limit_id, state in pairs(states) do
    if state.has_rule then
      limits.acquire(limit_id, state)
      reservation.limits = reservation.limits or {}
      table.insert(reservation.limits, limit_id)
    end
    limits.mark_changed(limit_id) -- Even if the rule was removed, each start unblocks the next waiter.
  end
end

-- Pop a queue's next job and acquire its limits. `priorities` is a string of digits, and `lists` has Kombu's list for
-- each. Returns the message and a reservation without tag and queue, or nil if no job may run.
function dequeue.pop(worker_id, queue, priorities, lists, options)
  local fencing_token = options.single_active and require('locks').check(queue, worker_id)
  if options.single_active and not fencing_token then
    return nil
  end
  local queue_states, exhausted = check_limits({ options.has_limits and ids.queue_limit(queue) }, options)
  if exhausted then
    limits.block_queue(exhausted, queue)
    return nil
  end
  local has_new = redis.call('EXISTS', unpack(lists)) > 0
  if has_new and options.tenant_header then
    classify_new(queue, priorities, lists, options)
  end
  for i, list in ipairs(lists) do
    local priority = priorities:sub(i, i)
    local message, subqueue, states = pop_eligible(queue, priority, options)
    if not message and has_new and not options.tenant_header then
      message = redis.call('RPOP', list)
    end
    if message then
      local reservation = {
        priority = priority,
        subqueue = subqueue,
        fencing_token = fencing_token,
        share_by_time = subqueue and options.share_by_time,
      }
      acquire_limits(reservation, queue_states)
      acquire_limits(reservation, states or {})
      return message, reservation
    end
  end
end

return dequeue
