-- Rates on which each job has its own cost, such as a number of tokens.
--
-- A job needs as many units as it costs, or the whole burst if it costs more. If fewer are available, the job pays all
-- but one of them in advance. That closes the limit until they have accrued, so smaller jobs cannot use them up. The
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

-- Return what a job still owes to a limit that has capacity, or nil if it must wait, after paying in advance.
-- Updates `state.prepaid`, which the next limits.charge() stores.
function costs.get_remainder(limit_id, state, job_id, cost)
  local key, advance = get_key(limit_id, job_id), math.min(cost, state.burst) - 1
  local credit = math.min(tonumber(call('GET', key)) or 0, state.prepaid or 0)
  local missing = advance - credit
  if missing <= 0 or state.next_start - state.interval_ms * (state.burst - 1 - missing) <= clock.now_ms then
    state.prepaid = state.prepaid and state.prepaid - credit
    return math.max(0, cost - credit)
  end
  state.prepaid = (state.prepaid or 0) + missing
  limits.charge(limit_id, state, missing)
  call('SET', key, advance, 'PX', clock.DAY_MS + math.ceil(math.min(advance * state.interval_ms, 365 * clock.DAY_MS)))
end

-- Record that a job starts: forget its advance, and add its cost to the limit's total.
function costs.settle(limit_id, job_id, cost)
  call('DEL', get_key(limit_id, job_id))
  call('HINCRBYFLOAT', keys.limit(limit_id), 'total_cost', cost)
end

return costs
