-- Weighted fair share by self-clocked fair queueing (S. J. Golestani, 1994).
--
-- Each priority of a queue has an index in which tenants are scored by the virtual finish time of their next job. The
-- lowest goes next, and its finish time becomes the priority's virtual time. A tenant has one score for all its jobs:
-- its throttled subqueues are listed in the same index, but always as BLOCKED.
--
-- A tenant's stride is the virtual time by which one job advances its score. At weight 2, it is half that at weight 1.
local call = require('commands').call
local clock = require('clock')
local ids = require('ids')
local keys = require('keys')
local reservations = require('reservations')

-- Virtual times are integers, which Redis parses much faster than fractions. One job (or, when sharing by time, one
-- second) at weight 1 takes UNIT * TIE_RANGE. Every weight up to 16 divides UNIT, so equal shares tie exactly, and the
-- remainder modulo TIE_RANGE breaks the tie.
local UNIT, TIE_RANGE = 720720, 4096
-- The number of tenants whose mean run time a queue remembers.
local MAX_RUN_TIMES = 10000

local fair_share = {
  BLOCKED = 'inf',
  DEFAULT_STRIDE = UNIT * TIE_RANGE,
  -- The set of queues in which this script has made a job eligible. limits.finish() wakes their workers.
  activated_queues = {},
}

-- Return the field of the queue's state hash that holds the weight from a tenant's latest message.
local function weight_field(priority, tenant)
  return 'weight:' .. priority .. ':' .. tenant
end

-- Return a tenant's stride, the priority's current virtual time, and the tenant's weight header, if any. All are
-- numbers. When sharing by time, the stride is for `run_time_ms`, which defaults to the tenant's mean. The stride uses
-- an operator's weight override, else the header, else 1.
function fair_share.get_stride(queue, priority, tenant, run_time_ms)
  local fields = { 'time:' .. priority, 'weight_override:' .. tenant, weight_field(priority, tenant), 'share_by_time' }
  local virtual_time, override, weight, share_by_time = unpack(call('HMGET', keys.state(queue), unpack(fields)))
  local size = 1
  if share_by_time then
    local tenant_mean, queue_mean = unpack(call('HMGET', keys.run_times(queue), tenant, ids.ALL_TENANTS))
    size = (run_time_ms or tonumber(tenant_mean) or tonumber(queue_mean) or 1000) / 1000
  end
  local units = math.floor(UNIT * size / (tonumber(override) or tonumber(weight) or 1) + 0.5)
  return TIE_RANGE * math.max(1, units), tonumber(virtual_time) or 0, tonumber(weight)
end

-- Remember the weight header of a tenant's message. With `if_absent`, keep a weight from a newer message. Does nothing
-- if `weight` is nil.
function fair_share.record_weight(queue, priority, tenant, weight, if_absent)
  if weight then
    call(if_absent and 'HSETNX' or 'HSET', keys.state(queue), weight_field(priority, tenant), weight)
  end
end

-- Delete a tenant's recorded weight header. The caller must check that the tenant has no more jobs in the priority.
function fair_share.forget_weight(queue, priority, tenant)
  call('HDEL', keys.state(queue), weight_field(priority, tenant))
end

-- Return the tenant with the lowest virtual finish time and that time as a number, or nil if no tenant is eligible.
function fair_share.peek(queue, priority)
  local tenant, finish_time = unpack(call('ZRANGE', keys.subqueues(queue, priority), 0, 0, 'WITHSCORES'))
  if tenant and finish_time ~= fair_share.BLOCKED then
    return tenant, tonumber(finish_time)
  end
end

-- Return a subqueue's score in the index as a string (a virtual finish time or BLOCKED), or false if it is not listed.
function fair_share.get_score(queue, priority, subqueue)
  return call('ZSCORE', keys.subqueues(queue, priority), subqueue)
end

-- Make a tenant eligible, one stride after the current virtual time: the tenant neither waits for another's backlog
-- nor has credit saved up. It wins ties with tenants already served; new ones tie in arrival order. Overwrites any
-- score, so the caller must check that the tenant is new or blocked. Adds the queue to `activated_queues`.
function fair_share.activate(queue, priority, tenant)
  local index = keys.subqueues(queue, priority)
  local stride, virtual_time = fair_share.get_stride(queue, priority, tenant)
  local tie_breaker = math.min(call('ZCARD', index), TIE_RANGE - 1)
  call('ZADD', index, math.max(virtual_time - TIE_RANGE, 0) + stride + tie_breaker, tenant)
  fair_share.activated_queues[queue] = true
end

-- List a subqueue in the index as BLOCKED, so that fetches skip it. Returns whether it was not listed before.
-- Overwrites any score, and does not put the subqueue on a wait list.
function fair_share.block(queue, priority, subqueue)
  return call('ZADD', keys.subqueues(queue, priority), fair_share.BLOCKED, subqueue) == 1
end

-- Charge the tenant from peek() for one job, and advance the virtual time. Returns the stride and the weight header.
function fair_share.charge(queue, priority, tenant, finish_time)
  local stride, virtual_time, weight = fair_share.get_stride(queue, priority, tenant)
  call('ZADD', keys.subqueues(queue, priority), finish_time + stride, tenant)
  if finish_time > virtual_time then
    call('HSET', keys.state(queue), 'time:' .. priority, finish_time - finish_time % TIE_RANGE)
  end
  return stride, weight
end

-- Add `delta` to the virtual finish time of a tenant. A blocked tenant stays blocked, and an unlisted one unlisted.
function fair_share.adjust(queue, priority, tenant, delta)
  call('ZADD', keys.subqueues(queue, priority), 'XX', 'INCR', delta, tenant)
end

-- Charge a tenant the difference between a finished job's run time and the estimate that the fetch charged. Also update
-- the moving averages of the tenant and the queue.
function fair_share.charge_run_time(reservation)
  local queue, priority, tenant = reservation.queue, reservation.priority, ids.parse_subqueue(reservation.subqueue)
  local _, _, fetched_at_us = reservations.parse_tag(reservation.tag)
  local run_time_ms = math.max(1, clock.now_ms - math.floor(fetched_at_us / 1000))
  local actual_stride = fair_share.get_stride(queue, priority, tenant, run_time_ms)
  fair_share.adjust(queue, priority, tenant, actual_stride - reservation.stride)
  local run_times = keys.run_times(queue)
  if call('HLEN', run_times) > MAX_RUN_TIMES then
    call('HDEL', run_times, call('HRANDFIELD', run_times))
  end
  for _, field in ipairs({ tenant, ids.ALL_TENANTS }) do
    local mean = tonumber(call('HGET', run_times, field)) or run_time_ms
    call('HSET', run_times, field, mean + (run_time_ms - mean) / 8)
  end
  call('PEXPIRE', run_times, clock.DAY_MS)
end

return fair_share
