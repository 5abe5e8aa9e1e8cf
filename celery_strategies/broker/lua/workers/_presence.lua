-- Decide for how long the others wait for a worker whose lease has expired.
--
-- Its jobs may still be running, so they wait for the whole *grace period*, whatever its sockets do. The sockets only
-- decide when other jobs may go on, with the locks and permits of the worker's.
--
-- The kernel closes the sockets of a killed process, but nobody closes those of a worker that is cut off, or whose
-- machine has died. So each sidecar holds a Pub/Sub subscription: see consumer/sidecar/presence.py. A worker whose
-- lease has expired is *silent* while it holds jobs and Redis still has that subscription. Nobody recovers a silent
-- worker, so it keeps its locks and permits, until a deadline.
--
-- Fields of the worker's hash:
--   registration  has `presence`, with the subscription's `channel`, and `patience_ms` from the lease to the deadline
--   silent_since  when another worker has found it silent (ms). One from before the end of its lease is out of date.
local queues = require('queues')

local presence = {}

-- From its last heartbeat, a silent worker holds up an ordered queue or a standby for at most this long.
local MAX_STANDSTILL_MS = 60000

-- Return the `presence` of a worker's registration, or nil if it has no subscription.
function presence.describe(info, lease_ms, is_awaited)
  if (info.presence_channel or '') == '' then
    return nil
  end
  local grace_ms = math.floor(1000 * info.lost_job_grace)
  local patience_ms = is_awaited and math.min(grace_ms, MAX_STANDSTILL_MS - lease_ms) or grace_ms
  return { channel = info.presence_channel, patience_ms = patience_ms }
end

-- Return whether a channel has a subscriber. A server or an ACL may refuse to tell.
function presence.is_subscribed(channel)
  return (tonumber(redis.pcall('PUBSUB', 'NUMSUB', channel)[2]) or 0) > 0
end

-- Return whether a worker has a reservation, or waiting copies of broadcast jobs, which would be deleted with it.
local function holds_jobs(worker_id)
  local queue = ids.broadcast_queue(worker_id)
  -- Not reservations.list(), whose modules would double the bundle that has read_silence.lua.
  for _, field in ipairs(call('HKEYS', keys.worker(worker_id))) do
    if field:find('^%d+$') then
      return true
    end
  end
  return call('EXISTS', keys.kombu_list(queue, 0), keys.scheduled(queue)) > 0 or queues.has_subqueues(queue)
end

-- Return the deadline (ms) of a worker whose lease has expired, or nil unless the worker is silent. Writes nothing.
function presence.get_deadline(worker_id)
  local key = keys.worker(worker_id)
  local is_registered, registration = unpack(call('HMGET', key, 'registered', 'registration'))
  -- Once a recovery has begun, the worker has lost its permits.
  local own = is_registered and (commands.decode(registration, key) or {}).presence
  local deadline = own and (tonumber(call('ZSCORE', keys.workers, worker_id)) or 0) + own.patience_ms
  if deadline and clock.now_ms < deadline and presence.is_subscribed(own.channel) then
    return holds_jobs(worker_id) and deadline or nil
  end
end

-- Return when another worker has found this one silent since its last heartbeat (ms), or nil.
function presence.get_silent_since(worker_id)
  local since = tonumber(call('HGET', keys.worker(worker_id), 'silent_since'))
  local lease_expiry = tonumber(call('ZSCORE', keys.workers, worker_id))
  return since and lease_expiry and lease_expiry <= since and since <= clock.now_ms and since or nil
end

-- Return when the grace period of a worker without a lease ends (ms). It begins when another worker finds the lease
-- expired, because Redis itself may have been away until then. A short lease does not make it begin sooner.
function presence.get_grace_end(worker_id, info)
  local lease_expiry = tonumber(call('ZSCORE', keys.workers, worker_id)) or 0
  local last_heartbeat = lease_expiry - (tonumber(call('HGET', keys.worker(worker_id), 'lease_ms')) or 0)
  local usual_expiry = math.min(last_heartbeat, clock.now_ms) + math.floor(1000 * (info.lease or 0))
  local found_at = presence.get_silent_since(worker_id) or clock.now_ms
  local start = info.may_be_silent and math.max(found_at, usual_expiry) or found_at
  return start + math.floor(1000 * (info.lost_job_grace or 0))
end

-- Record that a worker is silent. Returns true for the first call since its last heartbeat.
function presence.mark_silent(worker_id)
  if presence.get_silent_since(worker_id) then
    return false
  end
  call('HSET', keys.worker(worker_id), 'silent_since', clock.now_ms)
  return true
end

return presence
