-- The number of slots to which a percent limit refers: those of a queue, or for an overall limit, of all queues with
-- tenants. Only a queue's consumers with the highest consumer priority count.
--
-- A total is stored once a percent limit has needed it, so that a fetch need not read the workers. It is counted anew
-- after a consumer has changed, and never adjusted by a difference, so it cannot drift.
local call = require('commands').call
local ids = require('ids')
local keys = require('keys')
local queues = require('queues')

local slots = {}

-- Count the slots that serve a queue, or with nil any queue with tenants. Stores the total and returns it.
local function count(queue)
  local total, is_counted = 0, {}
  for _, name in ipairs(queue and { queue } or call('HKEYS', keys.queues)) do
    local consumers, is_included = keys.consumers(name), queue or (queues.get_options(name) or {}).tenant_header
    local highest = is_included and call('ZREVRANGE', consumers, 0, 0, 'WITHSCORES')[2]
    for _, worker_id in ipairs(highest and call('ZRANGEBYSCORE', consumers, highest, highest) or {}) do
      total = total + (not is_counted[worker_id] and tonumber(call('HGET', keys.worker(worker_id), 'slots')) or 0)
      is_counted[worker_id] = true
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

-- Forget the totals after a consumer of a queue has joined, left or changed, and mark the limits that may have gained
-- capacity as changed.
function slots.recount(queue)
  if call('HDEL', keys.slots, queue, '') > 0 then
    local limits = require('limits')
    limits.mark_changed(ids.queue_limit(queue))
    -- A tenant at its concurrency has a running job, so the work is bounded by the slots and not by the tenants.
    for _, prefix in ipairs({ ids.tenant_limit(queue, ''), ids.overall_limit('') }) do
      for _, member in ipairs(call('ZRANGEBYLEX', keys.running, '[' .. prefix, '(' .. prefix .. '\255')) do
        limits.mark_changed(require('running').parse(member) or '')
      end
    end
  end
end

return slots
