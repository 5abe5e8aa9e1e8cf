-- The number of slots that serve a queue, to which a percent limit refers.
--
-- Those are the slots of the queue's consumers with the highest consumer priority. The total is kept in the field
-- `slots` of the queue's state hash, so that a fetch need not read the workers. It is counted anew whenever a consumer
-- changes, and never adjusted by a difference, so it cannot drift. The field exists only once a percent limit has
-- needed it: other queues do not pay for counting.
local call = require('commands').call
local ids = require('ids')
local keys = require('keys')

local slots = {}

-- Count the slots that serve a queue, store the total, and return it.
local function count(queue)
  local consumers, total = keys.consumers(queue), 0
  local highest = call('ZREVRANGE', consumers, 0, 0, 'WITHSCORES')[2]
  for _, worker_id in ipairs(highest and call('ZRANGEBYSCORE', consumers, highest, highest) or {}) do
    total = total + (tonumber(call('HGET', keys.worker(worker_id), 'slots')) or 0)
  end
  call('HSET', keys.state(queue), 'slots', total)
  return total
end

-- Return the concurrency that a percentage of a queue's slots allows. It is rounded down, so that any percentage below
-- 100 leaves a slot free, but is at least 1. LimitRule.get_concurrency() is the Python side.
function slots.get_concurrency(queue, percent)
  local total = tonumber(call('HGET', keys.state(queue), 'slots')) or count(queue)
  return math.max(1, math.floor(total * percent / 100 + constants.ROUNDING_TOLERANCE))
end

-- Update the total after a consumer of a queue has joined, left or changed. If it has grown, mark the limits that may
-- have gained capacity as changed. The caller must call limits.finish().
function slots.recount(queue)
  local previous = call('HGET', keys.state(queue), 'slots')
  if previous and count(queue) > (tonumber(previous) or 0) then
    local limits = require('limits')
    limits.mark_changed(ids.queue_limit(queue))
    -- A tenant at its concurrency has a running job, so the work is bounded by the slots and not by the tenants.
    for _, limit_id in ipairs(require('running').find_limits(ids.tenant_limit(queue, ''))) do
      limits.mark_changed(limit_id)
    end
  end
end

return slots
