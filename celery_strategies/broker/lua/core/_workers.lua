-- The registry of workers, and of the queues that they consume.
local clock = require('clock')
local commands = require('commands')
local keys = require('keys')

local call = commands.call

local workers = {}

-- How many of a queue's workers are searched for a free slot.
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

-- Return whether the next heartbeat is not yet late, given the worker's fields `heartbeat_at` and `interval_ms`.
function workers.is_recent(heartbeat_at, interval_ms)
  local silence_ms = math.abs(clock.now_ms - (tonumber(heartbeat_at) or 0))
  return silence_ms < (tonumber(interval_ms) or constants.MIN_HEARTBEAT_INTERVAL_MS) + MAX_DELAY_MS
end

-- Return whether a worker has sent a recent heartbeat.
function workers.has_recent_heartbeat(worker_id)
  return workers.is_recent(unpack(call('HMGET', keys.worker(worker_id), 'heartbeat_at', 'interval_ms')))
end

-- Make all workers register again if a consumer of a queue has a lower priority, and so may start or stop standing by.
local function notify_standby(queue, consumer_priority)
  if consumer_priority and call('ZCOUNT', keys.consumers(queue), '-inf', '(' .. consumer_priority) > 0 then
    commands.increment_revision()
  end
end

-- Remove a worker from the consumers of a queue, and withdraw the options that it has declared.
local function leave_queue(worker_id, queue)
  notify_standby(queue, call('ZSCORE', keys.consumers(queue), worker_id))
  local had_precedence = call('ZREVRANK', keys.declarations(queue), worker_id) == 0
  call('ZREM', keys.consumers(queue), worker_id)
  call('ZREM', keys.declarations(queue), worker_id)
  require('slots').recount(queue)
  if call('EXISTS', keys.consumers(queue)) == 0 then
    call('DEL', keys.marker(queue), keys.last_marker(queue))
    return
  end
  -- The worker may have been the one that watched the queue, or that had planned its next promotion.
  require('queues').set_marker(queue, models.Marker.TIMER)
  if had_precedence then
    commands.increment_revision()
  end
end

-- Register a worker as a consumer of exactly these queues, with its consumer priority and its number of slots. For each
-- new queue, requests a timer review. `missed_heartbeat` says that its heartbeat is late.
function workers.set_queues(worker_id, queue_names, consumer_priority, slot_count, missed_heartbeat)
  local key, encoded, consumed = keys.worker(worker_id), cjson.encode(queue_names), {}
  local is_resized = slot_count and slot_count ~= tonumber(call('HGET', key, 'slots'))
  if is_resized then
    call('HSET', key, 'slots', slot_count)
  end
  for _, queue in ipairs(queue_names) do
    consumed[queue] = true
    local is_new = call('ZADD', keys.consumers(queue), 'CH', consumer_priority, worker_id) == 1
    if is_new then
      call('HDEL', keys.state(queue), 'rolled_back')
      require('queues').request_timer_review(queue)
    end
    if is_new or is_resized then
      require('slots').recount(queue)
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

-- Return a consumer of a queue that has a priority above the given one and a recent heartbeat, or nil.
function workers.find_preferred_consumer(queue, consumer_priority)
  local key, lowest = keys.consumers(queue), '(' .. consumer_priority
  for _, consumer in ipairs(call('ZREVRANGEBYSCORE', key, '+inf', lowest, 'LIMIT', 0, MAX_CANDIDATES)) do
    if workers.has_recent_heartbeat(consumer) then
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
