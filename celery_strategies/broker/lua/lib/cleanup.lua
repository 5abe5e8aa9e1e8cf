-- Remove subqueues on an operator's request.
local fair_share = require('fair_share')
local ids = require('ids')
local keys = require('keys')
local limits = require('limits')

local cleanup = {}

-- Remove a subqueue from the wait lists of its tenant limit and its task limit.
function cleanup.remove_from_wait_lists(queue, priority, subqueue)
  local tenant, throttled_by = ids.parse_subqueue(subqueue)
  for _, limit_id in ipairs({ ids.tenant_limit(queue, tenant), throttled_by }) do
    redis.call('ZREM', keys.wait_list(queue, limit_id), ids.waiter(priority, subqueue))
    limits.prune_blocked_queue(limit_id, queue)
    limits.mark_changed(limit_id)
  end
end

-- Delete a subqueue with its jobs and every reference to it. Returns the number of jobs deleted.
function cleanup.delete_subqueue(queue, priority, subqueue)
  local list = keys.jobs(queue, priority, subqueue)
  local deleted = redis.call('LLEN', list)
  redis.call('UNLINK', list)
  fair_share.adjust_size(queue, -deleted)
  fair_share.remove(queue, priority, subqueue)
  cleanup.remove_from_wait_lists(queue, priority, subqueue)
  return deleted
end

return cleanup
