-- Fleet-wide limits on tasks, queues and tenants: a concurrency, a rate (generic cell rate algorithm), and a pause.
--
-- A subqueue whose limit has no capacity is blocked, and joins the limit's wait list in its queue. When the limit has
-- capacity again, the first waiter of each queue is unblocked. Nothing is reserved for a waiter, so a worker that dies
-- before fetching holds up no other worker.
local call = require('commands').call
local clock = require('clock')
local fair_share = require('fair_share')
local ids = require('ids')
local keys = require('keys')
local queues = require('queues')
local running = require('running')
local wait_lists = require_lazily('wait_lists')

local limits = {}

-- A start that is late by up to this much does not delay the next one. Otherwise a rate could never be fully used.
local RATE_TOLERANCE_MS = 100
-- Keeps an expiry within what Redis accepts.
local MAX_DEBT_MS = 3650 * clock.DAY_MS
-- For how long a keyed limit's hash outlasts its rate or pause, so that a key in steady use keeps its total cost.
local IDLE_GRACE_MS = 30000
local STATE_FIELDS = {
  'concurrency',
  'interval_ms',
  'burst',
  'override',
  'workers',
  'next_start',
  'paused_until',
  'held_until',
  'backoff_until',
  'debt',
  'head_start',
  'percent',
  'total_cost',
}
local EXPIRY_FIELDS = {
  'override',
  'subqueues',
  'total_cost',
  'next_start',
  'paused_until',
  'held_until',
  'backoff_until',
  'interval_ms',
  'burst',
}

-- Note that a limit's capacity may have changed, so that unblock_changed() re-evaluates its waiters.
function limits.mark_changed(limit_id)
  this_call.changed_limits = this_call.changed_limits or {}
  this_call.changed_limits[limit_id] = true
end

-- Return the rule of a queue or tenant limit that no operator has overridden, or nil. A rule that names the tenant goes
-- first. Otherwise the tenant has the default rule, whose concurrency a header replaces.
local function get_configured_rule(options, queue, tenant)
  if not tenant then
    return options.queue_limit
  end
  local named = (options.tenant_limits or {})[tenant]
  local rule = named or options.tenant_default_override or options.tenant_default_limit or {}
  if options.has_header_limits and not named then
    local concurrency, percent = require('header_limits').get(queue, tenant)
    if concurrency or percent then
      return { concurrency = concurrency, percent = percent, interval_ms = rule.interval_ms, burst = rule.burst }
    end
  end
  return rule
end

-- Return the current state of a limit. `options` are those of the limit's queue, if the caller has them.
--   has_capacity  whether a job may start now
--   is_blocked    whether anything but the rate is in the way
--   is_paused     whether a pause or a back-off is in the way
--   saturated     whether the concurrency is used up; nil if there is no concurrency
--   is_exceeded   whether more jobs run than the concurrency allows, as after it was lowered
--   available_at  the time (ms) from which rate, pause and back-off allow a start
--   has_rule      whether there is a concurrency or a rate
--   has_costs, head_start   see wait_lists.give_head_start()
--   interval_ms, burst, next_start (the theoretical arrival time of GCRA), is_backing_off, override ('1' or false)
-- A queue or tenant limit without a stored rule takes the rule from the options.
function limits.get_state(limit_id, options)
  local _, queue, tenant = ids.parse_limit(limit_id)
  options = queue and (options or queues.get_options(queue)) or {}
  local stored = call('HMGET', keys.limit(limit_id), unpack(STATE_FIELDS))
  local concurrency, interval_ms, burst, override, workers, next_start = unpack(stored)
  local paused_until, held_until, backoff_until, debt, head_start, percent, total_cost = unpack(stored, 7)
  concurrency, interval_ms, burst = tonumber(concurrency), tonumber(interval_ms), tonumber(burst)
  if not concurrency and not percent and not interval_ms then
    local rule = get_configured_rule(options, queue, tenant) or {}
    concurrency, percent, interval_ms, burst = rule.concurrency, rule.percent, rule.interval_ms, rule.burst
  end
  if queue and tonumber(percent) then
    concurrency = require('slots').get_concurrency(queue, tonumber(percent))
  end
  if tenant and queues.is_group(options, tenant) then
    concurrency = math.min(concurrency or 1, 1) -- An override can slow a group down, but cannot break its order.
  end
  interval_ms, burst, next_start = (interval_ms or 0) / (tonumber(workers) or 1), burst or 1, tonumber(next_start) or 0
  local now = clock.now_ms
  if next_start > now + interval_ms * math.max(burst, tonumber(debt) or 0) then
    next_start = now -- No rate gets this far ahead: the clock was set back, or the rule has changed.
  end
  -- No burst builds up during a back-off, so that the jobs then resume at the rate.
  backoff_until = tonumber(backoff_until) or 0
  next_start = math.max(next_start, backoff_until > 0 and backoff_until + interval_ms * (burst - 1) or 0)
  local resumes_at = math.max(tonumber(paused_until) or 0, tonumber(held_until) or 0, backoff_until)
  if tenant and options.has_paused_tenants then
    resumes_at = math.max(resumes_at, tonumber(call('ZSCORE', keys.paused_tenants, tenant)) or 0)
  end
  local available_at = math.max(next_start - interval_ms * (burst - 1), resumes_at)
  local excess = concurrency and running.count(limit_id) - concurrency
  local saturated = excess and excess >= 0
  return {
    has_capacity = not saturated and available_at <= now,
    is_blocked = saturated or resumes_at > now,
    is_paused = resumes_at > now,
    saturated = saturated,
    is_exceeded = saturated and excess > 0,
    available_at = available_at,
    has_rule = (concurrency or interval_ms > 0) and true,
    interval_ms = interval_ms,
    next_start = next_start,
    burst = burst,
    has_costs = total_cost and true,
    head_start = tonumber(head_start),
    is_backing_off = backoff_until > now,
    override = override,
  }
end

-- Use up `cost` units of a limit's rate, and mark the limit as changed. Unless it is overridden, renew its expiry.
-- `state` comes from get_state(). A cost above the available units leaves a debt, which later jobs wait for.
function limits.charge(limit_id, state, cost)
  local key = keys.limit(limit_id)
  local now = clock.now_ms
  local next_start = math.max(now - RATE_TOLERANCE_MS, state.next_start) + cost * state.interval_ms
  if state.interval_ms > 0 then
    call('HSET', key, 'next_start', next_start)
    if cost ~= 1 then
      call('HSET', key, 'debt', math.ceil((next_start - now) / state.interval_ms) + 1)
    end
  end
  if not state.override then
    call('PEXPIRE', key, clock.DAY_MS + math.floor(math.min(next_start - now, MAX_DEBT_MS)))
  end
  limits.mark_changed(limit_id)
end

-- Count a reserved job toward a limit's concurrency, and charge() its cost, by default 1. The caller must
-- have checked that the limit has capacity.
function limits.acquire(limit_id, reservation, state, cost)
  running.add(limit_id, ids.parse_subqueue(reservation.subqueue), reservation.tag)
  limits.charge(limit_id, state, cost or 1)
end

-- Note that the number of a limit's running jobs has changed. For a tenant's limit, so has the tenant's load.
function limits.mark_count_changed(limit_id)
  local _, queue, tenant = ids.parse_limit(limit_id)
  if tenant then
    fair_share.update_load(queue, tenant)
  end
  limits.mark_changed(limit_id)
end

-- Return some units to a limit's rate, and mark the limit as changed.
function limits.refund(limit_id, units)
  local state = limits.get_state(limit_id)
  if state.interval_ms > 0 and state.next_start > 0 then -- A job may count without having been charged.
    call('HSET', keys.limit(limit_id), 'next_start', state.next_start - units * state.interval_ms)
  end
  limits.mark_changed(limit_id)
end

-- Stop counting a job toward a limit's concurrency, and return `refund` units to its rate, if that is a number. Marks
-- the limit as changed: finish() unblocks the waiters.
function limits.release(limit_id, reservation, refund)
  local tenant = ids.parse_subqueue(reservation.subqueue)
  if limit_id == ids.tenant_limit(reservation.queue, tenant) then
    fair_share.end_job(reservation, not refund)
  else
    running.remove(limit_id, tenant, reservation.tag)
  end
  if refund then
    limits.refund(limit_id, refund)
  end
  limits.mark_changed(limit_id)
end

-- Record that a whole queue waits for a limit, so that its workers are woken when the limit has capacity. Marks the
-- limit as changed.
function limits.block_queue(limit_id, queue)
  call('SADD', keys.blocked_queues(limit_id), queue)
  limits.mark_changed(limit_id)
end

-- If a limit has capacity, unblock its first waiter in each queue; fetching that job unblocks the next waiter, and so
-- does a timer. If only a rate or a pause is in the way, set a timer for its end instead. A blocked queue without
-- waiters has its workers woken at once, when there is capacity.
local function unblock_waiters(limit_id)
  local blocked_queues = call('SMEMBERS', keys.blocked_queues(limit_id))
  if #blocked_queues == 0 then
    return
  end
  local state = limits.get_state(limit_id)
  local head_start, first_queue
  if state.has_capacity then
    head_start, first_queue = wait_lists.give_head_start(limit_id, state, blocked_queues)
  end
  for _, queue in ipairs(blocked_queues) do
    if state.has_capacity and (not head_start or queue == first_queue) then
      -- Loads apply only to a limit with a concurrency: for a mere rate, `saturated` is nil.
      if not wait_lists.unblock_next(limit_id, queue, state.saturated == false) then
        queues.wake_worker(queue) -- The whole queue was blocked.
      end
    elseif not state.saturated then
      queues.set_timer(queue, limit_id, head_start or state.available_at)
    end
  end
end

-- Add `delta` to the number of throttled subqueues of a limit, and mark the limit as changed. Unlike the wait lists,
-- that number includes the unblocked ones.
function limits.count_subqueues(limit_id, delta)
  if ids.is_keyed_limit(limit_id) and call('HINCRBY', keys.limit(limit_id), 'subqueues', delta) <= 0 then
    call('HDEL', keys.limit(limit_id), 'subqueues')
  end
  limits.mark_changed(limit_id)
end

-- Return whether a limit's pause, of which `pause_ms` remain, is an operator's. Any other delays a single job.
function limits.is_paused_by_operator(limit_id, pause_ms)
  return pause_ms > 0 and not ids.is_job_limit(limit_id)
end

-- Keep a keyed limit's hash only while it can hold back a job. There may be one for every order or document. The next
-- job of a task limit stores the rule again, and the rule of a tenant is in its queue's options.
local function review_expiry(limit_id)
  local key = keys.limit(limit_id)
  if not ids.is_keyed_limit(limit_id) or call('EXISTS', key) == 0 then
    return
  end
  local override, subqueues, total_cost, next_start, paused_until, held_until, backoff_until, interval_ms, burst =
    unpack(call('HMGET', key, unpack(EXPIRY_FIELDS)))
  if override or limits.is_paused_by_operator(limit_id, (tonumber(paused_until) or 0) - clock.now_ms) then
    return
  end
  -- The stored times count even if the limit has no rate now, because its rule may be about to return.
  local after_backoff = (tonumber(backoff_until) or 0) + (tonumber(interval_ms) or 0) * ((tonumber(burst) or 1) - 1)
  local now = clock.now_ms
  local rate_ms = math.min(math.max(tonumber(next_start) or 0, after_backoff) + RATE_TOLERANCE_MS - now, MAX_DEBT_MS)
  local pause_ms = math.max(tonumber(paused_until) or 0, tonumber(held_until) or 0) - now
  local needed_ms = math.ceil(math.max(0, rate_ms, pause_ms))
  if subqueues or ids.parse_limit(limit_id) == 'task' and running.count(limit_id) > 0 then
    call('PEXPIRE', key, needed_ms + clock.DAY_MS)
  elseif needed_ms > 0 or total_cost then
    call('PEXPIRE', key, needed_ms + IDLE_GRACE_MS)
  else
    call('DEL', key)
  end
end

-- Run unblock_waiters() and review_expiry() for each limit that has changed since the last call.
function limits.unblock_changed()
  local limit_ids = this_call.changed_limits or {}
  this_call.changed_limits = nil
  for limit_id in pairs(limit_ids) do
    unblock_waiters(limit_id)
    review_expiry(limit_id)
  end
end

-- Unblock the waiters of changed limits, then wake the workers of each queue that gained an eligible job which this
-- script has not fetched itself. Every script that changes limits or subqueues calls this last.
function limits.finish()
  limits.unblock_changed()
  fair_share.wake_workers()
end

return limits
