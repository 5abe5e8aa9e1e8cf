-- Read what heartbeats have stored about the workers. _registration.lua and heartbeat.lua write it.
local workers = {}

-- How many of a queue's workers are searched for a free slot, or for a lease.
local MAX_WORKERS = 100

-- Once a heartbeat is this late, standby workers take over the worker's queues, though not its jobs.
local MAX_DELAY_MS = 1000
-- How many consumers of a higher priority are checked for a recent heartbeat.
local MAX_CANDIDATES = 100

-- Return the description from a worker's last heartbeat (WorkerInfo in `models`), or an empty table.
function workers.get_info(worker_id)
  local key = keys.worker(worker_id)
  return commands.decode(call('HGET', key, 'info'), key) or {}
end

-- Return whether a queue has a consumer with a lease. Only our own workers remove a dead one, so it can stay listed for
-- ever while stock workers serve the queue. Ask this before a job is put where they cannot see it.
function workers.has_live_consumer(queue)
  for _, worker_id in ipairs(call('ZRANGE', keys.consumers(queue), 0, MAX_WORKERS - 1)) do
    if (tonumber(call('ZSCORE', keys.workers, worker_id)) or 0) > clock.now_ms then
      return true
    end
  end
  return false
end

-- Like has_live_consumer(), but a worker that is stopping counts too.
function workers.has_live_worker(queue)
  if workers.has_live_consumer(queue) then
    return true
  end
  for _, worker_id in ipairs(call('ZRANGEBYSCORE', keys.workers, '(' .. clock.now_ms, '+inf')) do
    -- The score of a missing worker is the end of its grace period, and not of a lease: see unregister.lua.
    local is_missing = call('HEXISTS', keys.worker(worker_id), 'missing') == 1
    for _, name in ipairs(not is_missing and workers.get_info(worker_id).queues or {}) do
      if name == queue then
        return true
      end
    end
  end
  return false
end

-- Like has_live_worker(), but a dead worker counts too, until it is removed.
function workers.has_registered_worker(queue)
  if call('EXISTS', keys.consumers(queue)) == 1 then
    return true
  end
  if not this_call.served_queues then
    this_call.served_queues = {}
    for _, worker_id in ipairs(call('ZRANGE', keys.workers, 0, -1)) do
      for _, name in ipairs(workers.get_info(worker_id).queues or {}) do
        this_call.served_queues[name] = true
      end
    end
  end
  return this_call.served_queues[queue]
end

-- Return whether the next heartbeat is not yet late, given the worker's fields `heartbeat_at` and `interval_ms`.
function workers.is_recent(heartbeat_at, interval_ms)
  local silence_ms = math.abs(clock.now_ms - (tonumber(heartbeat_at) or 0))
  return silence_ms < (tonumber(interval_ms) or constants.MIN_HEARTBEAT_INTERVAL_MS) + MAX_DELAY_MS
end

-- Return whether a worker has sent a recent heartbeat.
function workers.has_recent_heartbeat(worker_id)
  return workers.is_recent(unpack(call('HMGET', keys.worker(worker_id), 'heartbeat_at', 'interval_ms')))
end

-- Return a candidate of a queue that has a priority above the given one and a recent heartbeat, or nil.
function workers.find_preferred_consumer(queue, consumer_priority)
  local key = keys.consumers(queue)
  local lowest = '(' .. consumer_priority
  for _, consumer in ipairs(call('ZREVRANGEBYSCORE', key, '+inf', lowest, 'LIMIT', 0, MAX_CANDIDATES)) do
    if workers.has_recent_heartbeat(consumer) and call('HGET', keys.worker(consumer), 'candidate') == '1' then
      return consumer
    end
  end
end

-- Return whether a worker that serves a queue has a slot without a job. Standby workers do not count.
function workers.has_free_slot(queue)
  local consumers = keys.consumers(queue)
  local highest = call('ZREVRANGE', consumers, 0, 0, 'WITHSCORES')[2] or 0
  for _, worker_id in ipairs(call('ZRANGEBYSCORE', consumers, highest, highest, 'LIMIT', 0, MAX_WORKERS)) do
    local free = tonumber(call('HGET', keys.worker(worker_id), 'slots')) or 0
    for _, field in ipairs(call('HKEYS', keys.worker(worker_id))) do
      free = free - (field:find('^%d+$') and 1 or 0)
    end
    if free > 0 and workers.has_recent_heartbeat(worker_id) then
      return true
    end
  end
  return false
end

return workers
