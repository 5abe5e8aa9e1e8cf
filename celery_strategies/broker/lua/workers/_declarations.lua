-- Keep the stored options of a queue equal to those that its living workers declare when they register.
local queues = require('queues')
local workers = require('workers')

local declarations = {}

-- Larger than any time in milliseconds, so that strictness outranks a worker's start time.
local STRICTNESS_SCALE = 1e13

-- Replace the configured options of a queue with `encoded` (JSON), unless they are already stored. Pauses and overrides
-- stay. The queue's workers are woken, and all but `worker_id`, which may be nil, register again.
-- Returns whether unblock_tenants.lua must run. The options store that as `needs_unblock`, in case the reply is lost.
function declarations.apply(queue, encoded, worker_id)
  local stored = call('HGET', keys.queues, queue)
  local previous = commands.decode(stored, keys.queues)
  local digest = encoded ~= '{}' and redis.sha1hex(encoded) or nil
  if previous and previous.digest == digest or not stored and not digest then
    return previous and previous.needs_unblock
  end
  previous = previous or { has_limits = stored and true or nil } -- Unreadable options may have had pauses.
  local options = cjson.decode(encoded)
  options.has_limits = previous.has_limits or (options.queue_limit or options.ordered) and true
  options.tenant_default_override = previous.tenant_default_override
  options.digest = digest
  queues.note_tenant_rules(options)
  options.needs_unblock = queues.has_subqueues(queue) or nil
  -- Even empty options are saved, because jobs may remain in the queue's subqueues.
  queues.save_options(queue, options)
  commands.set_or_delete(keys.state(queue), 'share_by_time', options.share_by_time and 1)
  require('limits').recount_slots(queue)
  queues.wake_worker(queue)
  if call('ZCARD', keys.consumers(queue)) > (worker_id and 1 or 0) then
    commands.increment_revision()
  end
  return options.needs_unblock
end

-- Note that a worker consumes a queue. The name of its app stays when it leaves, so that a command can tell whose jobs
-- these are. The count of hand_back.lua begins anew.
local function take_over(queue, worker_id)
  this_call.declarer = this_call.declarer or workers.get_info(worker_id)
  if type(this_call.declarer.app) == 'string' then
    call('HSET', keys.state(queue), 'app', this_call.declarer.app)
  end
  call('HDEL', keys.state(queue), 'handed_back')
end

-- Record a worker's options for a queue, and apply them if they take precedence over those of the other workers.
-- Ordering options win over others, any options over none, and then the latest start. Returns the result of apply(), or
-- false if another worker wins. A winner that is no longer registered loses its declaration, for the next call.
function declarations.declare(queue, encoded, worker_id, started_at_ms)
  take_over(queue, worker_id)
  local key = keys.declarations(queue)
  local options = cjson.decode(encoded)
  if next(options) then
    local strictness = (options.single_active and 2 or 0) + (options.ordered and 1 or 0)
    strictness = strictness + (options.stop_at_failure and 0.5 or 0)
    call('ZADD', key, strictness * STRICTNESS_SCALE + started_at_ms, worker_id)
  end
  local winner = call('ZREVRANGE', key, 0, 0)[1] or worker_id
  if winner == worker_id then
    return declarations.apply(queue, encoded, worker_id)
  elseif not call('ZSCORE', keys.workers, winner) then
    call('ZREM', key, winner) -- The worker's own keys were deleted from outside.
    commands.increment_revision()
  end
  return false
end

return declarations
