-- The names of all Redis keys. keys.py has the same names; docs/architecture.md describes their contents.
local prefix = ARGV[1]
local root = prefix .. 'strategies:'

local keys = {
  unacked = prefix .. 'unacked',
  unacked_index = prefix .. 'unacked_index',
  workers = root .. 'workers',
  queues = root .. 'queues',
  running = root .. 'running',
  limit_timers = root .. 'limit_timers',
  reconciled = root .. 'reconciled',
}

-- Return a function that builds the key 'strategies:<kind>:<id>' from an id.
local function keyed_by_id(kind)
  return function(id)
    return root .. kind .. ':' .. id
  end
end

-- Return a function that builds the key 'strategies:{<queue>}:<kind>[:<id>]' from a queue and an optional id.
local function keyed_by_queue(kind)
  return function(queue, id)
    return root .. '{' .. queue .. '}:' .. kind .. (id and ':' or '') .. (id or '')
  end
end

keys.worker = keyed_by_id('worker')
keys.presence_channel = keyed_by_id('presence')
keys.limit = keyed_by_id('limit')
keys.blocked_queues = keyed_by_id('blocked_queues')
keys.crashes = keyed_by_id('crashes')

keys.state = keyed_by_queue('state')
keys.subqueues = keyed_by_queue('subqueues')
keys.wait_list = keyed_by_queue('wait_list')
keys.scheduled = keyed_by_queue('scheduled')
keys.dead = keyed_by_queue('dead')
keys.consumers = keyed_by_queue('consumers')
keys.wakeup = keyed_by_queue('wakeup')
keys.classifier = keyed_by_queue('classifier')
keys.run_times = keyed_by_queue('run_times')

-- Return the key of the list with a subqueue's messages. The next message is at the right end.
function keys.jobs(queue, priority, subqueue)
  return root .. '{' .. queue .. '}:jobs:' .. priority .. ':' .. subqueue
end

-- Return the key of the list to which Kombu publishes a priority of a queue. The next message is at the right end.
function keys.kombu_list(queue, priority)
  return prefix .. queue .. (tonumber(priority) == 0 and '' or '\6\22' .. priority)
end

return keys
