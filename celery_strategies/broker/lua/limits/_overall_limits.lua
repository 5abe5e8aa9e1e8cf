-- Share a tenant's overall limit, which counts its jobs in all queues, among those queues.
--
-- A slot that ends a job fetches in the same call, so its queue would take every place that becomes free. Instead, the
-- last place is offered to the waiting queue in which the tenant runs the fewest jobs, and kept for one without any.
local clock = require('clock')
local commands = require('commands')
local ids = require('ids')
local keys = require('keys')
local limits = require('limits')
local queues = require('queues')
local running = require('running')
local wait_lists = require_lazily('wait_lists')

local overall_limits = {}

-- For how long one queue has the offer to itself. A rate loses nothing in this time.
local OFFER_MS = 100

-- Return a result of limits.get_state() as it applies in a queue. A percentage also holds for the queue's own slots, or
-- a tenant could fill the workers that serve only this queue.
function overall_limits.narrow(state, queue, tenant)
  local share = state.percent and not state.is_exceeded and require('slots').get_concurrency(queue, state.percent)
  local excess = share and share < state.concurrency and running.count(ids.tenant_limit(queue, tenant)) - share
  if excess and excess >= 0 then
    return setmetatable({ has_capacity = false, saturated = true, is_exceeded = excess > 0 }, { __index = state })
  end
  return limits.exclude_kept(state, queue)
end

-- Unblock a tenant in the most deserving of some queues. The others follow if that leaves the place free.
local function offer_last_place(limit_id, rivals)
  table.sort(rivals, function(a, b)
    return a.count < b.count or a.count == b.count and a.since < b.since
  end)
  local first, until_ms = rivals[1], clock.now_ms + OFFER_MS
  if wait_lists.unblock_next(limit_id, first.queue) and first.count == 0 and not first.is_kept then
    until_ms = first.is_rate and until_ms or clock.now_ms + constants.KEEP_PLACE_MS
    commands.call('HSET', keys.limit(limit_id), 'kept_for', first.queue, 'kept_until', until_ms)
  end
  for i = 2, #rivals do
    queues.set_timer(rivals[i].queue, limit_id, until_ms)
  end
end

-- Do for an overall limit what unblock_waiters() in _limits.lua does for others. Its rule depends on the options of
-- each queue, which are usually equal.
function overall_limits.unblock_waiters(limit_id, tenant, blocked_queues)
  local states, rivals = {}, {}
  for i, encoded in ipairs(commands.call('HMGET', keys.queues, unpack(blocked_queues))) do
    states[encoded] = states[encoded] or limits.get_state(limit_id, commands.decode(encoded, keys.queues))
    local queue = blocked_queues[i]
    local state = overall_limits.narrow(states[encoded], queue, tenant)
    if state.has_capacity and state.is_last_place then
      local count = running.count(ids.tenant_limit(queue, tenant))
      local since = #blocked_queues > 1 and count == 0 and wait_lists.get_first(limit_id, queue) or 0
      rivals[#rivals + 1] =
        { queue = queue, count = count, since = since, is_kept = state.kept_for, is_rate = state.interval_ms > 0 }
    elseif state.has_capacity then
      wait_lists.unblock_next(limit_id, queue)
    elseif not state.saturated then
      queues.set_timer(queue, limit_id, state.available_at)
    end
  end
  if rivals[1] then
    offer_last_place(limit_id, rivals)
  end
end

return overall_limits
