-- The registry of workers, and of the queues that they consume.
local clock = require('clock')
local commands = require('commands')
local keys = require('keys')
local queues = require('queues')

local call = commands.call

local workers = {
  -- After this long without a heartbeat, standby workers take over a worker's queues, though not its jobs.
  MISSED_HEARTBEATS_MS = 1500,
}

-- Return the description from a worker's last heartbeat (WorkerInfo in models.py), or an empty table.
function workers.get_info(worker_id)
  local key = keys.worker(worker_id)
  return commands.decode(call('HGET', key, 'info'), key) or {}
end

-- Return the time (ms) of a worker's last heartbeat, or nil if it is not registered.
function workers.get_last_heartbeat(worker_id)
  return tonumber(call('HGET', keys.worker(worker_id), 'heartbeat_at'))
end

-- Register a worker as a consumer of exactly these queues, with its consumer priority. For each new queue, requests a
-- timer review and takes a checkpoint of the counters. Withdraws the declared options from each queue that it leaves.
function workers.set_queues(worker_id, queue_names, consumer_priority)
  local key, encoded, consumed = keys.worker(worker_id), cjson.encode(queue_names), {}
  for _, queue in ipairs(queue_names) do
    consumed[queue] = true
    if call('ZADD', keys.consumers(queue), consumer_priority, worker_id) == 1 then
      queues.request_timer_review(queue)
      require('stats').checkpoint(queue)
    end
  end
  local previous = call('HGET', key, 'queues')
  if previous ~= encoded then
    for _, queue in ipairs(commands.decode(previous, key) or {}) do
      if not consumed[queue] then
        call('ZREM', keys.consumers(queue), worker_id)
        call('ZREM', keys.declarations(queue), worker_id)
      end
    end
    call('HSET', key, 'queues', encoded)
  end
end

-- Return whether a worker with a consumer priority above the given one, and a recent heartbeat, consumes a queue.
function workers.has_preferred_consumer(queue, consumer_priority)
  for _, consumer in ipairs(call('ZREVRANGEBYSCORE', keys.consumers(queue), '+inf', '(' .. consumer_priority)) do
    if math.abs(clock.now_ms - (workers.get_last_heartbeat(consumer) or 0)) < workers.MISSED_HEARTBEATS_MS then
      return true
    end
  end
  return false
end

return workers
