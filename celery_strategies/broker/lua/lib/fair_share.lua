-- Weighted fair share by self-clocked fair queueing (S. J. Golestani, 1994).
--
-- Each priority of a queue has a sorted set of its non-empty subqueues, scored by the virtual finish time of their next
-- job. The lowest goes next, and its finish time becomes the priority's virtual time.
local clock = require('clock')
local ids = require('ids')
local keys = require('keys')
local reservations = require('reservations')

local fair_share = {
  -- The score of a subqueue that waits for a limit.
  BLOCKED = 'inf',
  -- The set of queues in which this script has made a subqueue eligible. limits.finish() wakes their workers.
  activated_queues = {},
}

-- Virtual times are integers, which Redis parses much faster than fractions. One job (or, when sharing by time, one
-- second) at weight 1 costs UNIT * TIE_RANGE. Every weight up to 16 divides UNIT, so equal shares tie exactly, and the
-- remainder modulo TIE_RANGE breaks the tie.
local UNIT, TIE_RANGE = 720720, 4096

-- Return the field of the queue's state hash that holds the weight from a tenant's latest message.
local function weight_field(priority, tenant)
  return 'weight:' .. priority .. ':' .. tenant
end

-- Return the virtual time of a priority, and the virtual time that one job costs a tenant. When sharing by time, the
-- cost is for `run_time_ms`, which defaults to the tenant's average.
function fair_share.get_time_and_cost(queue, priority, tenant, run_time_ms)
  local fields = { 'time:' .. priority, 'weight_override:' .. tenant, weight_field(priority, tenant), 'share_by_time' }
  local virtual_time, override, weight, share_by_time = unpack(redis.call('HMGET', keys.state(queue), unpack(fields)))
  local size = 1
  if share_by_time then
    local tenant_mean, queue_mean = unpack(redis.call('HMGET', keys.run_times(queue), tenant, ids.ALL_TENANTS))
    size = (run_time_ms or tenant_mean or queue_mean or 1000) / 1000
  end
  return tonumber(virtual_time or 0), TIE_RANGE * math.max(1, math.floor(UNIT * size / (override or weight or 1) + 0.5))
end

-- Remember the weight from a tenant's message until the tenant's subqueue is empty.
function fair_share.record_weight(queue, priority, tenant, weight)
  redis.call('HSET', keys.state(queue), weight_field(priority, tenant), weight)
end

-- Return the subqueue with the lowest virtual finish time and that time, or nil if all are blocked or empty.
function fair_share.peek(queue, priority)
  local subqueue, finish_time = unpack(redis.call('ZRANGE', keys.subqueues(queue, priority), 0, 0, 'WITHSCORES'))
  if subqueue and finish_time ~= fair_share.BLOCKED then
    return subqueue, tonumber(finish_time)
  end
end

-- Make a new or unblocked tenant eligible, one job's cost after the current virtual time: the tenant neither waits for
-- another's backlog nor has credit saved up. It wins ties with tenants already served; new ones tie in arrival order.
function fair_share.activate(queue, priority, tenant)
  local index = keys.subqueues(queue, priority)
  local virtual_time, cost = fair_share.get_time_and_cost(queue, priority, tenant)
  local tie_breaker = math.min(redis.call('ZCARD', index), TIE_RANGE - 1)
  redis.call('ZADD', index, math.max(virtual_time - TIE_RANGE, 0) + cost + tie_breaker, tenant)
  fair_share.activated_queues[queue] = true
end

-- Advance a priority's virtual time to the finish time of the job just served. Virtual time never decreases.
function fair_share.advance_time(queue, priority, virtual_time, finish_time)
  if finish_time > virtual_time then
    redis.call('HSET', keys.state(queue), 'time:' .. priority, finish_time - finish_time % TIE_RANGE)
  end
end

-- Add `delta` to the number of jobs in all subqueues of a queue.
function fair_share.adjust_size(queue, delta)
  if delta ~= 0 then
    redis.call('HINCRBY', keys.state(queue), 'size', delta)
  end
end

-- Remove an empty subqueue from the index, along with its recorded weight.
function fair_share.remove(queue, priority, subqueue)
  local tenant, limit_id = ids.parse_subqueue(subqueue)
  redis.call('ZREM', keys.subqueues(queue, priority), subqueue)
  if not limit_id then
    redis.call('HDEL', keys.state(queue), weight_field(priority, tenant))
  end
end

-- Charge a tenant the difference between a finished job's run time and the average that the fetch charged. Also update
-- the moving averages of the tenant and the queue.
function fair_share.charge_run_time(reservation)
  local queue, priority, tenant = reservation.queue, reservation.priority, ids.parse_subqueue(reservation.subqueue)
  local _, _, fetched_at_us = reservations.parse_tag(reservation.tag)
  local run_time_ms = math.max(1, clock.now_ms - math.floor(fetched_at_us / 1000))
  local _, estimated = fair_share.get_time_and_cost(queue, priority, tenant)
  local _, actual = fair_share.get_time_and_cost(queue, priority, tenant, run_time_ms)
  redis.call('ZADD', keys.subqueues(queue, priority), 'XX', 'INCR', actual - estimated, tenant)
  local run_times = keys.run_times(queue)
  for _, field in ipairs({ tenant, ids.ALL_TENANTS }) do
    local mean = tonumber(redis.call('HGET', run_times, field) or run_time_ms)
    redis.call('HSET', run_times, field, mean + (run_time_ms - mean) / 8)
  end
  redis.call('PEXPIRE', run_times, clock.DAY_MS)
end

return fair_share
