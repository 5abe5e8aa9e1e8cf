-- The registry of workers, and of the queues that they consume.
local keys = require('keys')

local workers = {}

-- Return the description from a worker's last heartbeat (WorkerInfo in models.py), or nil if there is none.
function workers.get_info(worker_id)
  local encoded = redis.call('HGET', keys.worker(worker_id), 'info')
  return encoded and cjson.decode(encoded) or nil
end

-- Register a worker as a consumer of exactly these queues, with its consumer priority.
function workers.set_queues(worker_id, queue_names, consumer_priority)
  local key, encoded = keys.worker(worker_id), cjson.encode(queue_names)
  local previous = redis.call('HGET', key, 'queues')
  if previous ~= encoded then
    for _, queue in ipairs(cjson.decode(previous or '[]')) do
      redis.call('ZREM', keys.consumers(queue), worker_id)
    end
    redis.call('HSET', key, 'queues', encoded)
  end
  for _, queue in ipairs(queue_names) do
    redis.call('ZADD', keys.consumers(queue), consumer_priority, worker_id)
  end
end

return workers
