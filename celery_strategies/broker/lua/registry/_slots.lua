-- The number of slots to which a percent limit refers: those of a queue, or for an overall limit, of all queues with
-- tenants. Only a queue's consumers with the highest consumer priority count.
--
-- A total is stored once a percent limit has needed it, so that a fetch need not read the workers. It is never adjusted
-- by a difference, so it cannot drift: limits.recount_slots() deletes it after a consumer has changed.
local queues = require('queues')

local slots = {}

-- Count the slots that serve a queue, or with nil any queue with tenants. Stores the total and returns it.
local function count(queue)
  local total = 0
  local is_counted = {}
  for _, name in ipairs(queue and { queue } or call('HKEYS', keys.queues)) do
    local consumers = keys.consumers(name)
    local is_included = queue or (queues.get_options(name) or {}).tenant_header
    local highest = is_included and call('ZREVRANGE', consumers, 0, 0, 'WITHSCORES')[2]
    for _, worker_id in ipairs(highest and call('ZRANGEBYSCORE', consumers, highest, highest) or {}) do
      if not is_counted[worker_id] then
        total = total + (tonumber(call('HGET', keys.worker(worker_id), 'slots')) or 0)
        is_counted[worker_id] = true
      end
    end
  end
  call('HSET', keys.slots, queue or '', total)
  return total
end

-- Return the concurrency that a percentage of those slots allows. It is rounded down, so that any percentage below
-- 100 leaves a slot free, but is at least 1. LimitRule.get_concurrency() is the Python side.
function slots.get_concurrency(queue, percent)
  local total = tonumber(call('HGET', keys.slots, queue or '')) or count(queue)
  return math.max(1, math.floor(total * percent / 100 + constants.ROUNDING_TOLERANCE))
end

return slots
