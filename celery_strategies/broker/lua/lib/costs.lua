-- Rates on which each job has its own cost, such as a number of tokens.
--
-- A job needs as many units as it costs, or the whole burst if it costs more. If fewer are available, the job pays all
-- but one of them in advance. That closes the limit until they have accrued, so smaller jobs cannot use them up. The
-- job then needs one unit, like any other, and a fetch need not know its cost.
local call = require('commands').call
local clock = require('clock')
local keys = require('keys')
local limits = require('limits')

local costs = {}

-- Return the key that holds what a job has paid in advance toward a limit.
local function get_key(limit_id, job_id)
  return keys.prepaid(redis.sha1hex(limit_id .. '\n' .. job_id))
end

-- Return what a job still owes to a limit that has capacity, or nil if it must wait, after paying in advance.
function costs.get_remainder(limit_id, state, job_id, cost)
  local key, advance = get_key(limit_id, job_id), math.min(cost, state.burst) - 1
  local prepaid = tonumber(call('GET', key))
  if prepaid or advance <= 0 or state.next_start - state.interval_ms * (state.burst - 1 - advance) <= clock.now_ms then
    return math.max(0, cost - (prepaid or 0))
  end
  limits.charge(limit_id, state, advance)
  call('SET', key, advance, 'PX', clock.DAY_MS + math.ceil(math.min(advance * state.interval_ms, 365 * clock.DAY_MS)))
end

-- Record that a job starts: forget its advance, and add its cost to the limit's total.
function costs.settle(limit_id, job_id, cost)
  call('DEL', get_key(limit_id, job_id))
  call('HINCRBYFLOAT', keys.limit(limit_id), 'total_cost', cost)
end

return costs
