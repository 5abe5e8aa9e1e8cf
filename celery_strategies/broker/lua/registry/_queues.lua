-- Queue options (QueueOptions in `models`), and wakeups for idle workers.
local queues = {}

-- Return the options of a queue, or nil for a plain queue, which has only Kombu's lists. Invalid options are reported,
-- and also give nil.
function queues.get_options(queue)
  return commands.decode(call('HGET', keys.queues, queue), keys.queues)
end

-- Store the options of a queue.
function queues.save_options(queue, options)
  call('HSET', keys.queues, queue, cjson.encode(options))
end

-- Set `has_tenant_rules` in some options to whether any overall limit has a plan, an override or a pause. Returns
-- whether that has changed them, so that the caller must save them.
function queues.note_tenant_rules(options)
  local previous = options.has_tenant_rules
  options.has_tenant_rules = call('EXISTS', keys.plans, keys.tenant_overrides) > 0 or nil
  return options.has_tenant_rules ~= previous
end

-- Update `has_tenant_rules` in the options of all queues.
function queues.announce_tenant_rules()
  for _, queue in ipairs(call('HKEYS', keys.queues)) do
    local options = queues.get_options(queue)
    if options and queues.note_tenant_rules(options) then
      queues.save_options(queue, options)
    end
  end
end

-- Give a plain queue empty options, because a fetch checks subqueues only in queues that have options.
function queues.enable_subqueues(queue)
  local options = {}
  if call('HSETNX', keys.queues, queue, '{}') == 1 and queues.note_tenant_rules(options) then
    queues.save_options(queue, options)
  end
end

-- Return `has_tenant_rules` of some options, which this call may have read before it stored the first plan.
function queues.has_tenant_rules(options)
  return options.has_tenant_rules or this_call.has_first_plan
end

-- Return whether a fetch must check the overall limits of tenants under these queue options.
function queues.has_overall_limits(options)
  return options.tenant_limits or options.tenant_default_limit or queues.has_tenant_rules(options)
end

-- Return the ids of the limits that may hold back a tenant's jobs in a queue.
function queues.get_tenant_limits(queue, tenant, options)
  local limit_ids = {}
  if tenant ~= ids.NO_TENANT then
    limit_ids[1] = options.has_limits and ids.tenant_limit(queue, tenant) or nil
    limit_ids[#limit_ids + 1] = queues.has_overall_limits(options) and ids.overall_limit(tenant) or nil
  end
  return limit_ids
end

-- Return whether a queue has subqueues in any of the `priorities`, a string of digits. The default is all of them.
function queues.has_subqueues(queue, priorities)
  priorities = priorities or constants.PRIORITY_DIGITS
  local indexes = {}
  for i = 1, #priorities do
    indexes[i] = keys.subqueues(queue, priorities:sub(i, i))
  end
  return call('EXISTS', unpack(indexes)) > 0
end

-- Delete a queue's options if it has no subqueues, so that fetches take the faster path again. The caller must check
-- that the options are empty.
function queues.drop_options_if_unused(queue)
  if not queues.has_subqueues(queue) then
    call('HDEL', keys.queues, queue)
  end
end

-- Return whether a tenant is a FIFO group under these queue options.
function queues.is_group(options, tenant)
  return options.ordered and tenant ~= ids.NO_TENANT
end

-- Return whether a tenant's jobs form an ordered sequence: as a group, or under a single active consumer.
function queues.keeps_order(options, tenant)
  return options.single_active or queues.is_group(options, tenant)
end

-- Give a marker (Marker in `models`) to the idle worker of a queue that has waited longest, or else to the next one
-- that becomes idle. consumer/sidecar/waker.py has the rules.
function queues.set_marker(queue, marker)
  call('ZADD', keys.marker(queue), call('INCR', keys.last_marker(queue)), marker)
end

-- Return whether the caller will plan the promotions of a queue. A script sets `this_call.promoter` to the id of its
-- worker if that plans them after the call. A limit may also span queues that only other workers consume.
local function is_promoted_by_caller(queue)
  return this_call.promoter and call('ZSCORE', keys.consumers(queue), this_call.promoter)
end

-- Make promote_scheduled.lua re-evaluate a limit's waiters in a queue at a time, in Unix milliseconds. The earliest
-- such time of a call is `this_call.first_timer`. Unless the caller plans the promotion, a new or earlier timer goes to
-- an idle worker.
function queues.set_timer(queue, limit_id, due_ms)
  local key = keys.timers(queue)
  if not is_promoted_by_caller(queue) and due_ms < (tonumber(call('ZSCORE', key, limit_id)) or math.huge) then
    queues.set_marker(queue, models.Marker.TIMER)
  end
  call('ZADD', key, due_ms, limit_id)
  this_call.first_timer = math.min(this_call.first_timer or due_ms, due_ms)
end

-- Make promote_scheduled.lua re-evaluate all timers of a queue, after its workers have changed or the clock has
-- stepped. Only sets flags, and does nothing if the queue has no timers.
function queues.request_timer_review(queue, clock_stepped)
  if call('EXISTS', keys.timers(queue)) == 1 then
    call('HSET', keys.state(queue), 'review_cursor', 0)
    if clock_stepped then
      call('HSET', keys.state(queue), 'review_clock', 1)
    end
  end
end

-- Make fetches check the limits and pauses of a queue and its tenants. Returns the updated options.
function queues.enable_limits(queue)
  local options = queues.get_options(queue) or {}
  options.has_limits = true
  queues.save_options(queue, options)
  return options
end

-- Count a queue without consumers as deleted if it is one of worker_direct. See _deleted_queues.lua.
function queues.mark_deleted_if_direct(queue)
  if queue:sub(-#constants.DIRECT_QUEUE_SUFFIX) == constants.DIRECT_QUEUE_SUFFIX then
    call('ZADD', keys.deleted_queues, 0, queue)
  end
end

-- Return whether a queue was handed to stock workers, and none of ours has consumed it since.
function queues.is_rolled_back(queue)
  return call('HEXISTS', keys.state(queue), 'rolled_back') == 1
end

-- Wake an idle worker, whose fetch wakes the next one. A push to one of Kombu's lists needs none: those are watched.
function queues.wake_worker(queue)
  queues.set_marker(queue, models.Marker.JOB)
end

return queues
