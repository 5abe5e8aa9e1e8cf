-- The lock of a queue with a single active consumer. Fields of the queue's state hash:
--   lock_owner, lock_renewed_at  the worker that holds the lock, and the time (ms) of its last fetch or renewal
--   fencing_token                increases whenever the owner changes
--   active_tag                   the delivery tag of the running job, which blocks every fetch from the queue
local queues = require('queues')
local reservations = require('reservations')
local workers = require('workers')

local locks = {}

-- Return whether a queue's lock has an owner that is registered, and has renewed the lock within its TTL.
function locks.is_held(queue)
  local owner, renewed_at = unpack(call('HMGET', keys.state(queue), 'lock_owner', 'lock_renewed_at'))
  local is_fresh = owner and math.abs(clock.now_ms - (tonumber(renewed_at) or 0)) < constants.LOCK_TTL_MS
  return is_fresh and call('EXISTS', keys.worker(owner)) == 1
end

-- Return the fencing token (a string) under which a worker may fetch, or nil if a job is running, another worker holds
-- the lock, or the worker is a standby or no candidate. Writes nothing: the lock is acquired only with a job.
function locks.check(queue, worker_id)
  if call('HGET', keys.worker(worker_id), 'candidate') ~= '1' then
    return nil
  end
  local owner, token, active_tag = unpack(call('HMGET', keys.state(queue), 'lock_owner', 'fencing_token', 'active_tag'))
  local consumer_priority = call('ZSCORE', keys.consumers(queue), worker_id) or 0
  local is_job_running = active_tag and reservations.find(active_tag)
  if is_job_running or workers.find_preferred_consumer(queue, consumer_priority) then
    return nil
  elseif owner == worker_id and tonumber(token) then
    return token
  elseif locks.is_held(queue) then
    return nil
  end
  -- Using the time keeps tokens increasing even if Redis has lost its latest writes.
  return string.format('%.0f', math.max((tonumber(token) or 0) + 1, clock.now_ms))
end

-- Restart the TTL of a queue's lock. The caller must check that its worker is the owner.
function locks.renew(queue)
  call('HSET', keys.state(queue), 'lock_renewed_at', clock.now_ms)
end

-- Make a worker the owner of the lock, and the reserved job the queue's one running job. Overwrites any owner, so the
-- reservation's fencing token must come from check().
function locks.acquire(worker_id, reservation)
  local state = keys.state(reservation.queue)
  local token = reservation.fencing_token
  call('HSET', state, 'lock_owner', worker_id, 'fencing_token', token, 'active_tag', reservation.tag)
  locks.renew(reservation.queue)
end

-- Return the fencing token (a string) of a queue's lock if this worker is the owner, even past the TTL, else nil.
function locks.get_token(queue, worker_id)
  local owner, token = unpack(call('HMGET', keys.state(queue), 'lock_owner', 'fencing_token'))
  if owner == worker_id and tonumber(token) then
    return token
  end
  return nil
end

-- Record that the queue's running job has ended, and wake an idle worker. The owner keeps the lock.
function locks.clear_active_job(queue)
  call('HDEL', keys.state(queue), 'active_tag')
  queues.wake_worker(queue)
end

-- Give up a queue's lock, and wake an idle worker. A running job still blocks the queue until it ends. The caller must
-- check that its worker is the owner.
function locks.release(queue)
  call('HDEL', keys.state(queue), 'lock_owner', 'lock_renewed_at')
  queues.wake_worker(queue)
end

return locks
