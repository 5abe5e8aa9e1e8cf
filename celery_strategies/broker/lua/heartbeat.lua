-- Register a worker or renew its lease, update its standby state, and report workers whose lease has expired.
-- ARGV: prefix, worker id, info (JSON; WorkerInfo in models.py), stale after (ms), renew locks (0 or 1)
-- Returns: {stale workers as {id, name, last heartbeat}, held locks as {queue, fencing token}, standby queues}
-- Safe to repeat: the call only overwrites state.
local clock = require('clock')
local keys = require('keys')
local locks = require('locks')
local reservations = require('reservations')
local workers = require('workers')

local worker_id, encoded_info, stale_after_ms, renew_locks = ARGV[2], ARGV[3], tonumber(ARGV[4]), ARGV[5] == '1'
local info, worker_key, now = cjson.decode(encoded_info), keys.worker(worker_id), clock.now_ms

-- After this long without a heartbeat, standby workers take over from a worker. It is also stale if disconnected.
local MISSED_HEARTBEATS_MS = 1500
-- A standby worker polls once in this many polling intervals.
local STANDBY_BACKOFF_FACTOR = 3

-- Reset the timestamps and timers that lie in the future only because the server's clock was set back.
local function reset_future_times()
  for _, other in ipairs(redis.call('ZRANGEBYSCORE', keys.workers, '(' .. now, '+inf')) do
    redis.call('ZADD', keys.workers, now, other)
  end
  redis.call('ZUNIONSTORE', keys.limit_timers, 1, keys.limit_timers, 'WEIGHTS', 0)
  redis.call('DEL', keys.reconciled)
  redis.call('HDEL', worker_key, 'next_poll')
end

-- Record this heartbeat, and return for how many milliseconds the worker's heartbeats have arrived without a gap.
local function renew_lease()
  local last_heartbeat = tonumber(redis.call('ZSCORE', keys.workers, worker_id) or 0)
  local healthy_since = tonumber(redis.call('HGET', worker_key, 'healthy_since') or now)
  if last_heartbeat > now then
    reset_future_times()
  end
  if last_heartbeat > now or now - last_heartbeat > MISSED_HEARTBEATS_MS or healthy_since > now then
    healthy_since = now
  end
  redis.call('ZADD', keys.workers, now, worker_id)
  redis.call('HSET', worker_key, 'registered', 1, 'info', encoded_info, 'healthy_since', healthy_since)
  for _, reservation in ipairs(reservations.list(worker_id)) do
    -- Stock workers restore messages that are older than their visibility timeout.
    redis.call('ZADD', keys.unacked_index, 'XX', clock.now_seconds, reservation.tag)
  end
  return now - healthy_since
end

-- Return whether a worker with a higher consumer priority and a recent heartbeat consumes a queue.
local function has_preferred_consumer(queue)
  local preferred = redis.call('ZREVRANGEBYSCORE', keys.consumers(queue), '+inf', '(' .. info.consumer_priority)
  for _, consumer in ipairs(preferred) do
    if tonumber(redis.call('ZSCORE', keys.workers, consumer) or 0) > now - MISSED_HEARTBEATS_MS then
      return true
    end
  end
  return false
end

-- Store, for fetch.lua, on which of its queues this worker is a standby. Returns the names of those queues.
local function update_standby(queue_names)
  local names, standby = {}, { queues = {}, backoff_ms = STANDBY_BACKOFF_FACTOR * info.polling_interval * 1000 }
  for _, queue in ipairs(queue_names) do
    if has_preferred_consumer(queue) then
      names[#names + 1], standby.queues[queue] = queue, true
    end
  end
  if #names > 0 then
    redis.call('HSET', worker_key, 'standby', cjson.encode(standby))
  else
    redis.call('HDEL', worker_key, 'standby')
  end
  return names
end

-- Return {queue, fencing token} for each lock that this worker holds, renewing the locks if the caller asked for that.
local function refresh_locks()
  local held = {}
  local options = #info.queues > 0 and redis.call('HMGET', keys.queues, unpack(info.queues)) or {}
  for i, queue in ipairs(info.queues) do
    local token = options[i] and cjson.decode(options[i]).single_active and locks.get_token(queue, worker_id)
    if token then
      held[#held + 1] = { queue, token }
      if renew_locks then
        locks.renew(queue)
      end
    end
  end
  return held
end

-- Return {id, name, last heartbeat} for up to 100 workers that have sent no heartbeat for `stale_after_ms`, or for
-- `min_silence_ms` while also being disconnected.
local function find_stale_workers(min_silence_ms)
  local stale = {}
  local silent = redis.call('ZRANGEBYSCORE', keys.workers, '-inf', now - min_silence_ms, 'WITHSCORES', 'LIMIT', 0, 100)
  for i = 1, #silent, 2 do
    local id, last_heartbeat = silent[i], tonumber(silent[i + 1])
    if last_heartbeat <= now - stale_after_ms or redis.call('PUBSUB', 'NUMSUB', keys.presence_channel(id))[2] == 0 then
      stale[#stale + 1] = { id, (workers.get_info(id) or {}).name or id, last_heartbeat }
    end
  end
  return stale
end

local healthy_ms = renew_lease()
-- A stopping worker no longer counts as a consumer of its queues.
local consumed = info.stopping and {} or info.queues
workers.set_queues(worker_id, consumed, info.consumer_priority)
-- After an outage or a clock change every worker looks stale, so the others get a grace period to send a heartbeat.
local grace_period_ms = math.min(MISSED_HEARTBEATS_MS, stale_after_ms)
local stale = healthy_ms >= grace_period_ms and find_stale_workers(grace_period_ms) or {}
return { stale, refresh_locks(), update_standby(consumed) }
