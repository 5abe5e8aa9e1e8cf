-- Queue options (QueueOptions in models.py), and wakeups for idle workers.
local keys = require('keys')

local queues = {}

-- Return the options of a queue, or nil for a plain queue, which has only Kombu's lists.
function queues.get_options(queue)
  local encoded = redis.call('HGET', keys.queues, queue)
  return encoded and cjson.decode(encoded) or nil
end

-- Store the options of a queue.
function queues.save_options(queue, options)
  redis.call('HSET', keys.queues, queue, cjson.encode(options))
end

-- Give a plain queue empty options, because a fetch checks subqueues only in queues that have options.
function queues.enable_subqueues(queue)
  redis.call('HSETNX', keys.queues, queue, '{}')
end

-- Make fetches check the limits and pauses of a queue and its tenants. Returns the updated options.
function queues.enable_limits(queue)
  local options = queues.get_options(queue) or {}
  options.has_limits = true
  queues.save_options(queue, options)
  return options
end

-- Wake the idle workers of a queue. A push to one of Kombu's lists needs no wakeup, since workers track those too.
function queues.wake_workers(queue)
  redis.call('INCR', keys.wakeup(queue))
end

return queues
