-- The Redis keys that scripts use. Those also in keys.py must match; docs/architecture.md describes their contents.
local kombu_names = require('kombu_names') -- KombuNames in keys.py. scripts.py generates this module.

local prefix = ARGV[1]
local root = prefix .. 'strategies:'

local keys = {
  unacked = prefix .. kombu_names.unacked_key,
  unacked_index = prefix .. kombu_names.unacked_index_key,
  queues = root .. 'queues',
  revoked = root .. 'revoked',
  paused_tasks = root .. 'paused_tasks',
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

-- Return a function that builds the key 'strategies:{<queue>}:<kind>:<priority>:<subqueue>'.
local function keyed_by_subqueue(kind)
  return function(queue, priority, subqueue)
    return root .. '{' .. queue .. '}:' .. kind .. ':' .. priority .. ':' .. subqueue
  end
end

keys.worker = keyed_by_id('worker')
keys.stats = keyed_by_queue('stats')

-- Define the keys that a fetch from a plain queue does not need. Defining them in every call slowed that fetch down.
local function define_other_keys()
  keys.workers = root .. 'workers'
  keys.running = root .. 'running'
  keys.problems = root .. 'problems'
  keys.clock = root .. 'clock'
  keys.revision = root .. 'revision'
  keys.pruned = root .. 'pruned'
  keys.overrides = root .. 'overrides'
  keys.retention = root .. 'retention'
  keys.outbox = root .. 'outbox'
  keys.received = root .. 'received'

  keys.worker_ids = keyed_by_id('worker_ids')
  keys.unknown_since = keyed_by_id('unknown_since')
  keys.limit = keyed_by_id('limit')
  keys.blocked_queues = keyed_by_id('blocked_queues')
  keys.crashes = keyed_by_id('crashes')
  keys.unique = keyed_by_id('unique')
  keys.generations = keyed_by_id('generations')
  keys.prepaid = keyed_by_id('prepaid')
  keys.audit_log = keyed_by_id('audit_log')
  keys.audited = keyed_by_id('audited')

  keys.state = keyed_by_queue('state')
  keys.subqueues = keyed_by_queue('subqueues')
  keys.wait_list = keyed_by_queue('wait_list')
  keys.scheduled = keyed_by_queue('scheduled')
  keys.dead = keyed_by_queue('dead')
  keys.consumers = keyed_by_queue('consumers')
  keys.wakeup = keyed_by_queue('wakeup')
  keys.classifier = keyed_by_queue('classifier')
  keys.run_times = keyed_by_queue('run_times')
  keys.timers = keyed_by_queue('timers')
  keys.declarations = keyed_by_queue('declarations')
  keys.unreported = keyed_by_queue('unreported')
  keys.report_attempts = keyed_by_queue('report_attempts')
  keys.evictable = keyed_by_queue('evictable')
  keys.unique_keys = keyed_by_queue('unique_keys')
  keys.editor = keyed_by_queue('editor')

  keys.jobs = keyed_by_subqueue('jobs')
  keys.due = keyed_by_subqueue('due')
  keys.scanned = keyed_by_subqueue('scanned')
  keys.unblocked = keyed_by_subqueue('unblocked')
end

-- Return the name to which a key of the wrong type is moved.
function keys.displaced(key)
  return root .. 'displaced:' .. key:sub(#root + 1)
end

-- Return the key of the list to which Kombu publishes a priority of a queue. The next message is at the right end.
function keys.kombu_list(queue, priority)
  return prefix .. queue .. (tonumber(priority) == 0 and '' or kombu_names.sep .. priority)
end

return setmetatable(keys, {
  __index = function(_, name)
    setmetatable(keys, nil)
    define_other_keys()
    return keys[name]
  end,
})
