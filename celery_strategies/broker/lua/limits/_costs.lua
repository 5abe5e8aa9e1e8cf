-- Rates on which each job has its own cost, such as a number of tokens.
--
-- A job needs as many units as it costs, or the whole burst if it costs more. If fewer are available, the job pays all
-- but one of them in advance. That blocks the limit until they have accrued, so smaller jobs cannot use them up. The
-- job then needs one unit, like any other, and a fetch need not know its cost.
--
-- Units that are paid in advance still count toward the burst. The limit's `prepaid` is their sum, and shrinks as
-- unused units accrue beside them. A job that starts late therefore pays the difference again.
local call = require('commands').call
local clock = require('clock')
local keys = require('keys')
local limits = require('limits')

local costs = {}

-- Return the key that holds what a job has paid in advance toward a limit.
local function get_key(limit_id, job_id)
  return keys.prepaid(redis.sha1hex(limit_id .. '\n' .. job_id))
end

-- Return how much of a job's advance still counts, and how much more the job needs apart from its last unit.
local function get_credit(limit_id, state, job_id, cost)
  local credit = math.min(tonumber(call('GET', get_key(limit_id, job_id))) or 0, state.prepaid or 0)
  return credit, math.min(cost, state.burst) - 1 - credit
end

-- Return whether a job has paid toward a limit in advance.
function costs.has_advance(limit_id, job_id)
  return call('EXISTS', get_key(limit_id, job_id)) == 1
end

-- If a job has paid in advance, and later advances of other jobs are all that is in its way, cancel those in `state`.
-- Otherwise a job that returns from waiting for another limit would always find a smaller job ahead.
function costs.preempt(limit_id, state, job_id, cost)
  local prepaid = state.prepaid or 0
  local next_start = state.next_start - prepaid * state.interval_ms
  local has_units = next_start - state.interval_ms * math.max(0, state.burst - math.max(1, cost)) <= clock.now_ms
  if has_units and not state.is_blocked and costs.has_advance(limit_id, job_id) then
    state.next_start, state.prepaid, state.has_capacity = next_start, 0, true
  end
end

-- Return whether a limit that has capacity has enough units for a job.
function costs.can_afford(limit_id, state, job_id, cost)
  local _, missing = get_credit(limit_id, state, job_id, cost)
  return missing <= 0 or state.next_start - state.interval_ms * (state.burst - 1 - missing) <= clock.now_ms
end

-- Charge a job all but one of the units that it needs.
function costs.pay_in_advance(limit_id, state, job_id, cost)
  local credit, missing = get_credit(limit_id, state, job_id, cost)
  if missing > 0 then
    state.prepaid = (state.prepaid or 0) + missing
    limits.charge(limit_id, state, missing)
    local accrual_ms = math.min((credit + missing) * state.interval_ms, 365 * clock.DAY_MS)
    call('SET', get_key(limit_id, job_id), credit + missing, 'PX', clock.DAY_MS + math.ceil(accrual_ms))
  end
end

-- Use up the advance of a job that starts, and add its cost to the limit's total. Returns what the job still owes. The
-- caller must charge that with the same `state`.
function costs.settle(limit_id, state, job_id, cost)
  local credit = get_credit(limit_id, state, job_id, cost)
  state.prepaid = state.prepaid and state.prepaid - credit
  call('DEL', get_key(limit_id, job_id))
  call('HINCRBYFLOAT', keys.limit(limit_id), 'total_cost', cost)
  return math.max(0, cost - credit)
end

return costs
