-- Register a worker or renew its lease, declare its queue options, and update its locks and standby state.
-- ARGV: prefix, worker id, info (JSON; WorkerInfo in models.py), renew locks (0 or 1), task names (optional JSON
--   array), then optionally the options (JSON) of each queue in the info
-- Returns: a JSON object with the fields of HeartbeatReply in models.py, and also `needs_tasks` (the task names are not
--   stored)
-- Safe to repeat: the call only overwrites state.
local call = require('commands').call
local clock = require('clock')
local declarations = require('declarations')
local keys = require('keys')
local locks = require('locks')
local queues = require('queues')
local reservations = require('reservations')
local workers = require('workers')

local worker_id, encoded_info, renew_locks, task_names = ARGV[2], ARGV[3], ARGV[4] == '1', ARGV[5]
local OPTIONS_OFFSET = 5
local info, worker_key, now = cjson.decode(encoded_info), keys.worker(worker_id), clock.now_ms
local lease_ms, lease_seconds = math.floor(info.stale_after * 1000), math.ceil(info.stale_after)

-- How long a new worker waits before it recovers others, in case it is the first to reach a server that was down.
local STARTUP_GRACE_MS = 1000
-- A standby worker polls once in this many polling intervals.
local STANDBY_BACKOFF_FACTOR = 3
-- For how long a problem is passed to the workers after it last occurred.
local PROBLEM_WINDOW_MS = 10000

-- If the server's clock was set back since any worker's last heartbeat, move all leases back by as much. That also lets
-- reconcile_running.lua run at once. Always records the current time for the next check.
local function shift_leases_after_clock_step()
  local step = (tonumber(call('GET', keys.clock)) or now) - now
  call('SET', keys.clock, now, 'PX', clock.DAY_MS)
  if step > 0 then
    for _, other in ipairs(call('ZRANGE', keys.workers, 0, -1)) do
      call('ZINCRBY', keys.workers, -step, other)
    end
    call('DEL', keys.reconciled)
  end
end

-- Expire the deadlines of this worker and its queues, which a backward step of the server's clock has made too distant.
local function expire_deadlines()
  call('HDEL', worker_key, 'next_poll', 'grace_until')
  for _, queue in ipairs(info.queues) do
    queues.request_timer_review(queue, true)
    call('DEL', keys.classifier(queue))
  end
end

-- Record this heartbeat, and return whether the worker may recover others. Whatever has delayed this worker's heartbeat
-- may have delayed theirs, so they get a grace period as long as the delay, up to one lease. Also registers the worker,
-- stores its info, and extends the visibility timeout of its reserved messages.
local function renew_lease()
  local last_heartbeat = workers.get_last_heartbeat(worker_id)
  if last_heartbeat and last_heartbeat > now then
    expire_deadlines()
  end
  local grace_until = tonumber(call('HGET', worker_key, 'grace_until')) or 0
  if not last_heartbeat or now - last_heartbeat > workers.MISSED_HEARTBEATS_MS then
    local grace_ms = last_heartbeat and now - last_heartbeat or STARTUP_GRACE_MS
    grace_until = math.max(grace_until, now + math.min(grace_ms, lease_ms))
  end
  call('ZADD', keys.workers, now + lease_ms, worker_id)
  call('HSET', worker_key, 'registered', 1, 'info', encoded_info, 'heartbeat_at', now, 'grace_until', grace_until)
  call('HSET', worker_key, 'lease_seconds', lease_seconds)
  for _, reservation in ipairs(reservations.list(worker_id)) do
    reservations.extend_visibility(reservation.tag, lease_seconds)
  end
  return now >= grace_until
end

-- Declare this worker's options for each of its queues. Returns the queues for which unblock_tenants.lua must run.
local function declare_options(queue_names)
  local changed = {}
  for i, queue in ipairs(queue_names) do
    local encoded = ARGV[OPTIONS_OFFSET + i]
    if encoded and declarations.declare(queue, encoded, worker_id, info.started_at * 1000) then
      changed[#changed + 1] = queue
    end
  end
  return changed
end

-- Store, for fetch.lua, on which of its queues this worker is a standby. Returns the set of those queues.
local function update_standby(queue_names)
  local standby = { queues = {}, backoff_ms = STANDBY_BACKOFF_FACTOR * info.polling_interval * 1000 }
  for _, queue in ipairs(queue_names) do
    standby.queues[queue] = workers.has_preferred_consumer(queue, info.consumer_priority) or nil
  end
  if next(standby.queues) then
    call('HSET', worker_key, 'standby', cjson.encode(standby))
  else
    call('HDEL', worker_key, 'standby')
  end
  return standby.queues
end

-- Return the names of this worker's queues that have options. Only those can have a lock or subqueues.
local function get_queues_with_options()
  local found = {}
  for i, options in ipairs(#info.queues > 0 and call('HMGET', keys.queues, unpack(info.queues)) or {}) do
    found[#found + 1] = options and info.queues[i] or nil
  end
  return found
end

-- Release this worker's locks on queues where it is a standby or that need no lock any more, and renew the others if
-- the caller asked for that. Returns the fencing tokens of the remaining locks by queue. The tokens are strings.
local function refresh_locks(queue_names, standby)
  local held = {}
  for _, queue in ipairs(queue_names) do
    local token = locks.get_token(queue, worker_id)
    if token and (standby[queue] or not (queues.get_options(queue) or {}).single_active) then
      locks.release(queue)
    elseif token then
      held[queue] = token
      if renew_locks then
        locks.renew(queue)
      end
    end
  end
  return held
end

-- Return whether any of these queues has jobs in its subqueues.
local function has_classified_jobs(queue_names)
  for _, queue in ipairs(queue_names) do
    if (tonumber(call('HGET', keys.state(queue), 'size')) or 0) > 0 then
      return true
    end
  end
  return false
end

-- Return whether any of these queues has a dead letter that has not taken Celery's failure path.
local function has_unreported_failures(queue_names)
  local unreported = {}
  for i, queue in ipairs(queue_names) do
    unreported[i] = keys.unreported(queue)
  end
  return #unreported > 0 and call('EXISTS', unpack(unreported)) > 0
end

-- Return the names, by id, of up to 100 workers whose lease has expired.
local function find_stale_workers()
  local stale = {}
  for _, id in ipairs(call('ZRANGEBYSCORE', keys.workers, '-inf', now, 'LIMIT', 0, 100)) do
    stale[id] = workers.get_info(id).name or id
  end
  return stale
end

shift_leases_after_clock_step()
if call('HEXISTS', worker_key, 'registered') == 0 then
  call('HSET', worker_key, 'lease_id', clock.now_us)
end
if task_names ~= '' then
  call('HSET', worker_key, 'tasks', task_names)
end
local may_recover = renew_lease()
-- A stopping worker no longer counts as a consumer of its queues.
local consumed = info.stopping and {} or info.queues
workers.set_queues(worker_id, consumed, info.consumer_priority)
local queues_to_unblock, standby = declare_options(consumed), update_standby(consumed)
local queues_with_options = get_queues_with_options()
return cjson.encode({
  lease_id = call('HGET', worker_key, 'lease_id'),
  stale_workers = may_recover and find_stale_workers() or {},
  held = refresh_locks(queues_with_options, standby),
  standby = standby,
  has_classified_jobs = has_classified_jobs(queues_with_options),
  has_unreported_failures = has_unreported_failures(consumed),
  problems = call('ZRANGEBYSCORE', keys.problems, now - PROBLEM_WINDOW_MS, now),
  needs_tasks = call('HEXISTS', worker_key, 'tasks') == 0,
  queues_to_unblock = queues_to_unblock,
})
