-- Take the next job from a queue that has options: tenants, limits, a pause or a single active consumer.
local classifier = require_lazily('classifier')
local fair_share = require('fair_share')
local jobs = require('jobs')
local limits = require_lazily('limits')
local loads = require('loads')
local messages = require('messages')
local queues = require('queues')
local reservations = require('reservations')
local revokes = require('revokes')
local subqueues = require('subqueues')
local tenants = require('tenants')
local wait_lists = require_lazily('wait_lists')

local dequeue = {}

-- A fetch classifies a list of up to this many messages completely.
local SMALL_BACKLOG = 100
-- How many messages it classifies of a longer one. It leaves the rest to the sidecar.
local MIN_CLASSIFIED = 10

-- How many subqueues one call may block. A new limit may apply to thousands; the next fetch continues.
local MAX_BLOCKS = 100

-- Return whether this call may block another subqueue.
local function may_block()
  return (this_call.blocks or 0) < MAX_BLOCKS
end

-- Count a subqueue that this call has blocked, and unblock the waiters behind it.
local function note_block()
  this_call.blocks = (this_call.blocks or 0) + 1
  limits.unblock_changed()
end

-- Return the states of limits by id if all have capacity. Otherwise return nil and the id of the first that has none.
local function check_limits(queue, limit_ids, options)
  local states = {}
  for _, limit_id in ipairs(limit_ids) do
    states[limit_id] = limits.get_state_in(queue, limit_id, options)
    if not states[limit_id].has_capacity then
      return nil, limit_id
    end
  end
  return states
end

-- Make fetches skip a subqueue, and put it on the wait list of an exhausted limit.
local function block(queue, priority, subqueue, limit_id)
  local tenant, throttled_by = ids.parse_subqueue(subqueue)
  if not throttled_by then
    wait_lists.add(limit_id, queue, priority, subqueue, clock.precise_ms)
    return tenants.block(queue, priority, tenant)
  elseif limit_id == throttled_by then
    wait_lists.put_back(queue, priority, subqueue)
  else -- It waits for its tenant's limit, before the tenant's main subqueue.
    wait_lists.add(limit_id, queue, priority, subqueue, clock.precise_ms - clock.DAY_MS)
  end
  call('ZREM', keys.unblocked(queue, priority, tenant), subqueue)
  wait_lists.end_head_start(throttled_by)
  limits.mark_changed(throttled_by)
end

-- Pop a subqueue's next job and charge its tenant's turn. With a `tag`, the job adds to the tenant's load. Returns the
-- record (nil if keys were deleted from outside), the stride, and true if the job had come due. A throttled subqueue
-- then rejoins its wait list, or is removed if it is empty. So is a tenant that has become idle.
local function pop_and_charge(turn, subqueue, tag)
  local queue = turn.queue
  local priority = turn.priority
  local tenant = turn.tenant
  local job, due = subqueues.pop(queue, priority, subqueue)
  if subqueue ~= tenant then
    wait_lists.advance_time(queue, priority, subqueue)
    wait_lists.end_head_start((select(2, ids.parse_subqueue(subqueue))))
    if subqueues.get_length(queue, priority, subqueue) == 0 then
      subqueues.remove_throttled(queue, priority, subqueue)
    else
      call('ZREM', keys.unblocked(queue, priority, tenant), subqueue)
      wait_lists.join(queue, priority, subqueue)
    end
  end
  local is_idle = subqueues.is_idle(queue, priority, tenant)
  local has_throttled = is_idle and subqueues.has_throttled(queue, priority, tenant)
  local stride = fair_share.charge(turn, job and tag, is_idle and not has_throttled)
  if has_throttled then
    fair_share.remove(queue, priority, tenant, true)
  end
  return job, stride, due
end

-- Acquire each limit in `states` that has a rule, and add it to the reservation, which is not saved here. The caller
-- must have checked the capacity.
local function acquire_limits(reservation, states)
  for limit_id, state in pairs(states) do
    local _, _, tenant = ids.parse_limit(limit_id)
    -- serve_tenant() has counted the job for its tenant. The slot acquires a limit whose whole rule only it knows.
    if state.has_rule and not tenant and not state.is_undeclared then
      limits.acquire(limit_id, reservation, state)
    elseif tenant and state.interval_ms > 0 then
      limits.charge(limit_id, state, 1)
    end
    if state.kept_for == reservation.queue then
      call('HDEL', keys.limit(limit_id), 'kept_for', 'kept_until')
    end
  end
end

-- Return the subqueue with the next job of the tenant whose turn it is, and the states of the limits that the job must
-- acquire. If the job must wait, block its subqueue and return nil. Marks the limits that it checks as changed, unless
-- the job may run and the caller `only_looks`.
local function check_turn(turn, options, only_looks)
  local queue = turn.queue
  local priority = turn.priority
  local tenant = turn.tenant
  local subqueue = turn.subqueue
  local unblocked = turn.subqueue
  if not subqueue then
    subqueue, unblocked = subqueues.select_next(queue, priority, tenant, options)
  end
  local _, throttled_by = ids.parse_subqueue(subqueue)
  local limit_ids = queues.get_tenant_limits(queue, tenant, options)
  if throttled_by then
    table.insert(limit_ids, 1, throttled_by)
  end
  local states, exhausted = check_limits(queue, limit_ids, options)
  if exhausted or not only_looks then
    for _, limit_id in ipairs(limit_ids) do
      limits.mark_changed(limit_id) -- Whether or not this job starts, the next waiter may have to be unblocked.
    end
  end
  if exhausted then
    -- Unblocked subqueues go first, because other tenants wait behind them for their task limits.
    block(queue, priority, unblocked or subqueue, exhausted)
    if throttled_by and tenant ~= ids.NO_TENANT and wait_lists.is_lagging(queue, priority, subqueue) then
      limits.keep_permit(throttled_by, queue, exhausted)
    end
  elseif not throttled_by and subqueues.is_sequence_blocked(queue, priority, tenant, options) then
    tenants.block(queue, priority, tenant)
  else
    return subqueue, states
  end
  subqueues.remove_tenant_if_idle(queue, priority, tenant)
end

-- Return whether a tenant's jobs count toward its limits. Those that remain after fair share was turned off still do.
local function is_counted(tenant, options)
  return options.tenant_header or tenant ~= ids.NO_TENANT
end

-- Return a partial reservation for a job whose turn was charged with a `stride`.
local function build_reservation(turn, subqueue, stride, options)
  return {
    priority = turn.priority,
    subqueue = subqueue,
    stride = stride,
    previous_turn = turn.previous_turn,
    weight = turn.header,
    limits = is_counted(turn.tenant, options) and { ids.tenant_limit(turn.queue, turn.tenant) } or nil,
    share_by_time = options.share_by_time,
    share_by_jobs = options.tenant_header and not options.share_by_time or nil,
    out_of_turn = turn.subqueue and true,
  }
end

-- Pop the next job of the tenant whose turn it is, unless check_turn() blocks it. Returns a partial reservation, the
-- record and the states of the limits to acquire, or nil.
local function serve_tenant(turn, options, tag)
  local queue = turn.queue
  local tenant = turn.tenant
  if turn.displaced and not check_turn(turn.displaced, options, true) then
    return nil -- That job could not have started, so the exempt one must be compared with the next.
  end
  local subqueue, states = check_turn(turn, options)
  if not subqueue then
    return nil
  end
  local kept = subqueue ~= tenant and ids.has_permits(subqueue) and require('permits').free(queue, subqueue)
  local job, stride, due = pop_and_charge(turn, subqueue, is_counted(tenant, options) and tag)
  if job then
    local reservation = build_reservation(turn, subqueue, stride, options)
    reservation.due = due
    if kept then
      require('permits').restore(reservation, tag, kept)
    end
    return reservation, job, states
  end
end

-- Pop the next job of a priority's subqueues in fair share order, blocking those that must wait. Returns what
-- serve_tenant() does. Also gives up after MAX_BLOCKS; end_call() then wakes the workers.
local function pop_eligible(queue, priority, options, tag)
  repeat
    local turn = fair_share.take_turn(queue, priority, subqueues.get_next_arrival)
    if not turn then
      return nil
    end
    local reservation, job, states = serve_tenant(turn, options, tag)
    if job then
      return reservation, job, states
    end
    note_block()
  until not may_block()
  fair_share.mark_activated(queue)
end

-- Classify a bounded number of new messages, so that their tenants compete in this fetch. At most `count` of the
-- lists have any. Returns whether it has classified only a part of some list, and the set of the priorities in which it
-- has put off messages, because Redis is nearly full.
local function classify_new(queue, priorities, lists, options, count)
  local remaining = SMALL_BACKLOG
  local is_partial = false
  local put_off = {}
  for i, list in ipairs(lists) do
    local length = commands.call_list('LLEN', list) or 0
    if length > 0 then
      local batch_size = length > remaining and MIN_CLASSIFIED or length
      local priority = priorities:sub(i, i)
      local moved, has_put_off = classifier.classify(queue, priority, options, batch_size)
      put_off[priority] = has_put_off
      remaining = math.max(MIN_CLASSIFIED, remaining - moved)
      count = count - 1
      is_partial = is_partial or has_put_off or moved > 0 and moved < length
      if count == 0 then
        break
      end
    end
  end
  return is_partial, put_off
end

-- Return the priority and the list of a job that has no rival, or nil. Exactly one of the `lists` must exist.
local function find_lone_job(queue, priorities, lists)
  for i, list in ipairs(lists) do
    local length = commands.call_list('LLEN', list)
    if length == 1 and not queues.has_subqueues(queue, priorities) then
      return priorities:sub(i, i), list
    elseif length ~= 0 then
      return nil
    end
  end
end

-- If a queue has only one job, and that may start, pop it without classifying it. With idle slots, most jobs take
-- this path. It must leave Redis as classify_new() and pop_eligible() would. Returns what pop_next() does.
local function pop_lone_job(queue, priorities, lists, options, tag)
  local priority, list = find_lone_job(queue, priorities, lists)
  if not list then
    return nil
  end
  local message = redis.call('LINDEX', list, '0')
  local envelope = messages.decode(message)
  if revokes.covers(queue, messages.read_id(message, envelope), envelope) then
    return nil
  end
  local tenant, weight = messages.read_headers(envelope, options)
  classifier.record_plan(tenant, envelope, options)
  local states = check_limits(queue, queues.get_tenant_limits(queue, tenant, options), options)
  if not states or subqueues.is_sequence_blocked(queue, priority, tenant, options) then
    return nil
  end
  for limit_id in pairs(states) do
    limits.mark_changed(limit_id)
  end
  local job = jobs.create_unpacked(queue, priority, message, envelope)
  redis.call('DEL', list)
  job.subqueue = tenant
  job.arrival = ('%d'):format(subqueues.count_arrivals(queue, 1))
  fair_share.record_weight(queue, priority, tenant, weight)
  local turn = fair_share.take_lone_turn(queue, priority, tenant)
  local stride = fair_share.charge(turn, tag, true)
  return build_reservation(turn, tenant, stride, options), job, states, message
end

-- Pop the next job of a queue whose own limit has capacity. Returns what serve_tenant() does, and the message if the
-- job comes from Kombu's list. Such a job of a queue without tenants has no record yet.
local function pop_next(queue, priorities, lists, options, tag)
  local list_count = redis.call('EXISTS', unpack(lists))
  if list_count == 1 and options.tenant_header then
    local reservation, job, states, message = pop_lone_job(queue, priorities, lists, options, tag)
    if reservation then
      return reservation, job, states, message
    end
  end
  local has_new = list_count > 0
  local has_more = false
  local put_off = {}
  if has_new and options.tenant_header then
    has_more, put_off = classify_new(queue, priorities, lists, options, list_count)
  elseif has_new and require('stock').is_prefetch_full(queue) then
    has_new = false
  elseif not next(options) then
    queues.drop_options_if_unused(queue)
  end
  for i, list in ipairs(lists) do
    local priority = priorities:sub(i, i)
    if put_off[priority] then
      classifier.classify(queue, priority, options, 1, true) -- It takes the room of the job that leaves.
    end
    local reservation, job, states = pop_eligible(queue, priority, options, tag)
    if job then
      return reservation, job, states
    elseif not may_block() and tenants.has_eligible(queue, priority) then
      this_call.has_given_up = true
      return nil -- No other job of the queue may overtake the tenants that this call has not reached.
    end
    local reads_list = has_new and not options.tenant_header
    if reads_list and not subqueues.is_sequence_blocked(queue, priority, ids.NO_TENANT, options) then
      local message = commands.call_list('RPOP', list)
      if message then
        return { priority = priority }, nil, {}, message
      end
    end
    if i == 1 and #lists > 2 and not has_new and not queues.has_subqueues(queue, priorities:sub(2)) then
      return nil -- One command has ruled out the other priorities.
    end
  end
  if has_more then
    queues.wake_worker(queue) -- Behind the jobs that must wait, there may be one that need not.
  end
end

-- Pop a queue's next job and acquire its limits. `priorities` is a string of digits, and `lists` has Kombu's list for
-- each. Returns what pop_queue() in _selection.lua does. The caller stores the reservation, and acquires the lock if
-- there is a fencing token. On the way, this may classify new messages, block the queue or its subqueues, and drop
-- unused empty options. It sets `this_call.has_given_up` if it leaves a priority before it has tried all its tenants.
function dequeue.pop(worker_id, tag, queue, priorities, lists, options)
  local fencing_token = options.single_active and require('locks').check(queue, worker_id)
  if options.single_active and not fencing_token then
    return nil
  end
  local queue_states, exhausted = check_limits(queue, { options.has_limits and ids.queue_limit(queue) }, options)
  if exhausted then
    call('SADD', keys.blocked_queues(exhausted), queue) -- Its workers are woken when the limit has capacity.
    limits.mark_changed(exhausted)
    return nil
  end
  local reservation, job, states, message = pop_next(queue, priorities, lists, options, tag)
  if not reservation then
    return nil
  end
  reservation.fencing_token = fencing_token
  reservation.ordered = queues.keeps_order(options, (ids.parse_subqueue(reservation.subqueue))) or nil
  reservation.tag = tag
  reservation.queue = queue
  acquire_limits(reservation, states)
  acquire_limits(reservation, queue_states)
  return reservation, job, message
end

-- Look for the job of one priority of a queue that a slot would fetch if it gave up a reservation. Returns the turn of
-- that job's tenant (see loads.peek), or nil. For a job in Kombu's list, the turn has only `tenant` and
-- `is_in_kombu_list`. Takes no job, but classifies and blocks as pop() does.
function dequeue.peek(reservation, queue, priority)
  local list = keys.kombu_list(queue, priority)
  if redis.call('EXISTS', list, keys.subqueues(queue, priority)) == 0 then
    return nil
  end
  local options = queues.get_options(queue) or {}
  local state = options.has_limits and limits.get_state(ids.queue_limit(queue), options)
  -- In its own queue, the reservation itself may be what uses up the concurrency, or holds the lock.
  local is_other = queue ~= reservation.queue
  local worker_id = reservations.parse_tag(reservation.tag)
  local needs_lock = options.single_active and (is_other or not reservation.fencing_token)
  if state and (state.available_at > clock.now_ms or state.is_exceeded or state.saturated and is_other) then
    return nil
  elseif needs_lock and not require('locks').check(queue, worker_id) then
    return nil
  elseif options.tenant_header then
    local _, put_off = classify_new(queue, priority, { list }, options, 1)
    if put_off[priority] and not tenants.has_eligible(queue, priority) then
      classifier.classify(queue, priority, options, 1, true)
    end
  end
  local turn = loads.peek(queue, priority)
  while turn and may_block() do
    if check_turn(turn, options, true) then
      return turn
    end
    note_block()
    turn = loads.peek(queue, priority)
  end
  local is_listed = not options.tenant_header and (commands.call_list('LLEN', list) or 0) > 0
  if is_listed and not subqueues.is_sequence_blocked(queue, priority, ids.NO_TENANT, options) then
    return { tenant = ids.NO_TENANT, is_in_kombu_list = true }
  end
  return nil
end

return dequeue
