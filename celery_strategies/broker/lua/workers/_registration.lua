-- The part of a heartbeat that depends on the worker's queues: consumers, options, standby state and locks.
--
-- The result is kept in the worker's hash as its `registration`, on which later heartbeats rely:
--   digest, revision, expires_at  it holds for this description of the worker and this revision, until a time (ms)
--   preferred                     and while these workers, behind which this one stands by, send heartbeats
--   lease_ms, interval_ms         the worker's lease, and its heartbeat interval
--   presence                      see _presence.lua
--   standby                       the queues on which it is a standby
--   single_active                 its queues with a single active consumer
--   competitors                   the most other consumers that any of its queues has
local declarations = require('declarations')
local limits = require_lazily('limits')
local locks = require('locks')
local presence = require('presence')
local queues = require('queues')
local workers = require('workers')

local registration = {}

-- A standby worker polls once in this many polling intervals.
local STANDBY_POLL_FACTOR = 3
-- Registering again restores what was deleted from outside. A worker with many queues does that less often.
local TTL_MS = 60000
local TTL_PER_QUEUE_MS = 1000
-- By default, a worker sends this many heartbeats in a lease. So an outage finds nearly all of the lease left.
local DEFAULT_HEARTBEATS_PER_LEASE = 12
-- A job whose marker was lost waits for a heartbeat, so a long lease does not raise the default interval beyond this.
local MAX_DEFAULT_INTERVAL_MS = 2500

-- Return whether a queue has a consumer with a priority below the given one.
local function has_standby(queue, consumer_priority)
  return call('ZCOUNT', keys.consumers(queue), '-inf', '(' .. consumer_priority) > 0
end

-- Make all workers register again if a consumer of a queue has a lower priority, and so may start or stop standing by.
local function notify_standby(queue, consumer_priority)
  if consumer_priority and has_standby(queue, consumer_priority) then
    commands.increment_revision()
  end
end

-- Remove a worker from the consumers of a queue, and withdraw the options that it has declared.
local function leave_queue(worker_id, queue)
  notify_standby(queue, call('ZSCORE', keys.consumers(queue), worker_id))
  local had_precedence = call('ZREVRANK', keys.declarations(queue), worker_id) == 0
  call('ZREM', keys.consumers(queue), worker_id)
  call('ZREM', keys.declarations(queue), worker_id)
  limits.recount_slots(queue)
  if call('EXISTS', keys.consumers(queue)) == 0 then
    call('DEL', keys.marker(queue), keys.last_marker(queue))
    queues.mark_deleted_if_direct(queue)
    return
  end
  -- The worker may have been the one that watched the queue, or that had planned its next promotion.
  queues.set_marker(queue, models.Marker.TIMER)
  if had_precedence then
    commands.increment_revision()
  end
end

-- Register a worker as a consumer of exactly these queues, with its consumer priority and its number of slots. For each
-- new queue, requests a timer review. `missed_heartbeat` says that its heartbeat is late.
function registration.set_queues(worker_id, queue_names, consumer_priority, slot_count, missed_heartbeat)
  local key = keys.worker(worker_id)
  local encoded = cjson.encode(queue_names)
  local consumed = {}
  local is_resized = slot_count and slot_count ~= tonumber(call('HGET', key, 'slots'))
  if is_resized then
    call('HSET', key, 'slots', slot_count)
  end
  for _, queue in ipairs(queue_names) do
    consumed[queue] = true
    local is_new = call('ZADD', keys.consumers(queue), 'CH', consumer_priority, worker_id) == 1
    if is_new then
      call('HDEL', keys.state(queue), 'rolled_back')
      call('ZREM', keys.deleted_queues, queue)
      queues.request_timer_review(queue)
    end
    if is_new and workers.find_preferred_consumer(queue, consumer_priority) then
      commands.increment_revision() -- That worker's lease is shorter from now on.
    end
    if is_new or is_resized then
      limits.recount_slots(queue)
    end
    if is_new or missed_heartbeat then
      notify_standby(queue, consumer_priority)
    end
  end
  local previous = call('HGET', key, 'queues')
  if previous ~= encoded then
    for _, queue in ipairs(commands.decode(previous, key) or {}) do
      if not consumed[queue] then
        leave_queue(worker_id, queue)
      end
    end
    call('HSET', key, 'queues', encoded)
  end
end

-- Expire the deadlines of a worker and its queues, which a backward step of the server's clock has made too distant.
local function expire_deadlines(worker_id, queue_names)
  call('HDEL', keys.worker(worker_id), 'next_poll')
  for _, queue in ipairs(queue_names) do
    queues.request_timer_review(queue, true)
    call('DEL', keys.classifier(queue))
  end
end

-- Declare a worker's options for each of its queues. Returns the queues for which unblock_tenants.lua must run.
local function declare_options(worker_id, info, queue_names, options)
  local changed = {}
  for i, queue in ipairs(queue_names) do
    if options[i] and declarations.declare(queue, options[i], worker_id, info.started_at * 1000) then
      changed[#changed + 1] = queue
    end
  end
  return changed
end

-- Store, for fetch.lua, on which of its queues a worker is a standby. Returns the set of those queues, and the ids of
-- the workers because of which it is.
local function update_standby(worker_id, info, queue_names)
  local standby = { queues = {}, poll_interval_ms = STANDBY_POLL_FACTOR * info.polling_interval * 1000 }
  local preferred = {}
  local is_listed = {}
  for _, queue in ipairs(queue_names) do
    local other = workers.find_preferred_consumer(queue, info.consumer_priority)
    standby.queues[queue] = other and true
    if other and not is_listed[other] then
      preferred[#preferred + 1] = other
      is_listed[other] = true
    end
  end
  commands.set_or_delete(keys.worker(worker_id), 'standby', next(standby.queues) and cjson.encode(standby))
  return standby.queues, preferred
end

-- Release a worker's locks on queues where it is a standby or that need no lock any more. Returns its queues that have
-- a single active consumer.
local function release_surplus_locks(worker_id, queue_names, standby)
  local single_active = {}
  for _, queue in ipairs(queue_names) do
    local options = queues.get_options(queue)
    if options and (standby[queue] or not options.single_active) and locks.get_token(queue, worker_id) then
      locks.release(queue)
    end
    single_active[#single_active + 1] = options and options.single_active and queue or nil
  end
  return single_active
end

-- Return the most consumers that any of these queues has, and at least 1.
local function count_consumers(queue_names)
  local most = 1
  for _, queue in ipairs(queue_names) do
    most = math.max(most, call('ZCARD', keys.consumers(queue)))
  end
  return most
end

-- Return a worker's lease (ms), and its `presence`. A long lease survives a hiccup of the network. But the running job
-- of a single active consumer holds up its whole queue, and a standby is there to take over soon.
local function choose_lease(info, single_active)
  local is_awaited = #single_active > 0
  for _, queue in ipairs(info.queues) do
    is_awaited = is_awaited or has_standby(queue, info.consumer_priority)
  end
  local lease_ms = math.floor(1000 * (is_awaited and tonumber(info.short_lease) or info.lease))
  return lease_ms, presence.describe(info, lease_ms, is_awaited)
end

-- Return whether one of a worker's queues has a consumer of another priority. A dead one counts until it is recovered.
local function has_unequal_consumers(info)
  for _, queue in ipairs(info.queues) do
    local above = call('ZCOUNT', keys.consumers(queue), '(' .. info.consumer_priority, '+inf')
    if above > 0 or has_standby(queue, info.consumer_priority) then
      return true
    end
  end
  return false
end

-- Return the time between a worker's heartbeats. It does not depend on whether the worker has jobs. Otherwise one job a
-- second would keep a whole fleet at the faster pace. The price is that a killed worker's jobs return up to two
-- intervals after the end of its lease.
local function choose_interval_ms(info, single_active)
  if #single_active > 0 then
    return constants.MIN_HEARTBEAT_INTERVAL_MS -- Locks expire after two seconds.
  elseif tonumber(info.heartbeat_interval) then
    return math.floor(info.heartbeat_interval * 1000)
  elseif has_unequal_consumers(info) then
    return constants.MIN_HEARTBEAT_INTERVAL_MS -- A standby takes over when it sees that a heartbeat is late.
  end
  local interval_ms = math.floor(info.lease * 1000 / DEFAULT_HEARTBEATS_PER_LEASE)
  return math.max(constants.MIN_HEARTBEAT_INTERVAL_MS, math.min(MAX_DEFAULT_INTERVAL_MS, interval_ms))
end

-- Register a worker for its queues. `request` has the digest, encoded_info and options of heartbeat.lua, and whether
-- the worker missed_heartbeat or the clock_stepped. Returns the stored registration, and the queues for
-- unblock_tenants.lua.
function registration.register(worker_id, request)
  local info = cjson.decode(request.encoded_info)
  -- A short copy for _history.lua, which needs it for every job.
  local history = { max_jobs = info.history_size, private_tasks = info.private_tasks, worker = info.name }
  history.tenant_header = info.tenant_header ~= '' and info.tenant_header or nil
  local encoded_history = history.max_jobs > 0 and cjson.encode(history) or ''
  call('HSET', keys.worker(worker_id), 'info', request.encoded_info, 'history', encoded_history)
  call('HSET', keys.worker(worker_id), 'layout', constants.LAYOUT_VERSION, 'candidate', info.is_candidate and 1 or 0)
  if not info.is_candidate then
    info.consumer_priority = 0
  end
  if info.slots > 0 or #info.queues > 0 then -- The probe of `doctor` has neither, and must change nothing.
    call('SET', keys.layout, constants.LAYOUT_VERSION)
    call('SET', keys.epoch, clock.now_us, 'NX')
  end
  if request.clock_stepped then
    expire_deadlines(worker_id, info.queues)
  end
  -- A stopping worker no longer counts as a consumer of its queues.
  local consumed = info.stopping and {} or info.queues
  registration.set_queues(worker_id, consumed, info.consumer_priority, info.slots, request.missed_heartbeat)
  local queues_to_unblock = declare_options(worker_id, info, consumed, request.options)
  local standby, preferred = update_standby(worker_id, info, consumed)
  local single_active = release_surplus_locks(worker_id, info.queues, standby)
  local lease_ms, own_presence = choose_lease(info, single_active)
  local result = {
    digest = request.digest,
    revision = redis.call('MGET', keys.revision)[1],
    -- The reply may be lost, so the worker must ask again until the queues are unblocked.
    expires_at = #queues_to_unblock == 0 and clock.now_ms + TTL_MS + #consumed * TTL_PER_QUEUE_MS or 0,
    preferred = preferred,
    lease_ms = lease_ms,
    presence = own_presence,
    interval_ms = choose_interval_ms(info, single_active),
    standby = standby,
    single_active = single_active,
    competitors = count_consumers(consumed) - 1,
  }
  call('HSET', keys.worker(worker_id), 'registration', cjson.encode(result))
  return result, queues_to_unblock
end

return registration
