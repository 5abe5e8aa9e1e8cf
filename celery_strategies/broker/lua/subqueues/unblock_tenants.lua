-- Re-evaluate a batch of blocked subqueues, after a change of the queue's options or the loss of a wait list. Call it
-- for the priorities 0 to 9 in order; the last batch clears `needs_unblock` in the options, unless they have changed
-- since the first.
-- ARGV: prefix, queue, priority, ZSCAN cursor ('0' to begin)
-- Returns: the next cursor, which is '0' after the last batch
-- Safe to repeat: a subqueue is unblocked only if its limit has capacity.
local limits = require('limits')
local queues = require('queues')
local subqueues = require('subqueues')
local tenants = require('tenants')
local wait_lists = require('wait_lists')

local queue = ARGV[2]
local priority = ARGV[3]
local options = queues.get_options(queue) or {}

-- Unblock a tenant's main subqueue, unless it must wait for the tenant's limit or behind a throttled job. In the first
-- case, put it at the back of that limit's wait list.
local function review_main(tenant)
  for _, limit_id in ipairs(queues.get_tenant_limits(queue, tenant, options)) do
    if not limits.get_state_in(queue, limit_id, options).has_capacity then
      return wait_lists.add(limit_id, queue, priority, tenant, clock.precise_ms)
    end
  end
  if not subqueues.is_sequence_blocked(queue, priority, tenant, options) then
    wait_lists.unblock_tenant(queue, priority, tenant)
  end
end

local cursor, entries = unpack(call('ZSCAN', keys.subqueues(queue, priority), ARGV[4], 'COUNT', 50))
if #entries > 0 then
  queues.enable_subqueues(queue) -- No heartbeat restores the lost options of a plain queue.
end
for i = 1, #entries, 2 do
  if entries[i + 1] == tenants.BLOCKED then
    local subqueue = entries[i]
    local tenant, throttled_by = ids.parse_subqueue(subqueue)
    for _, limit_id in ipairs({ ids.tenant_limit(queue, tenant), ids.overall_limit(tenant) }) do
      wait_lists.remove(limit_id, queue, priority, subqueue)
      limits.mark_changed(limit_id)
    end
    if not throttled_by then
      review_main(tenant)
    elseif not call('ZSCORE', keys.unblocked(queue, priority, tenant), subqueue) then
      wait_lists.put_back(queue, priority, subqueue)
      limits.mark_changed(throttled_by)
    end
  end
end
if ARGV[4] == '0' and priority == '0' and options.needs_unblock then
  options.needs_unblock = 'in progress' -- A change of the options sets it to true again.
  queues.save_options(queue, options)
elseif cursor == '0' and tonumber(priority) == constants.LAST_PRIORITY and options.needs_unblock == 'in progress' then
  options.needs_unblock = nil
  queues.save_options(queue, options)
end
return cursor
