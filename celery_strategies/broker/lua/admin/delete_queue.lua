-- Note that a queue was deleted. If it has no live worker, remove its pauses, limits and weights.
-- Call remove_queue.lua next.
-- ARGV: prefix, queue
-- Returns: nil
-- Safe to repeat: the second call finds nothing to remove.
local deleted_queues = require('deleted_queues')
local limits = require('limits')
local queues = require('queues')
local workers = require('workers')

local queue = ARGV[2]
call('ZADD', keys.deleted_queues, 0, queue)
if workers.has_live_worker(queue) then
  return
end
for _, limit_id in ipairs(deleted_queues.get_overrides(queue)) do
  call('DEL', keys.limit(limit_id))
  call('ZREM', keys.overrides, limit_id)
  limits.mark_changed(limit_id)
end
local state = keys.state(queue)
for tenant in pairs(commands.decode(call('HGET', state, 'weight_overrides'), state) or {}) do
  call('HDEL', state, 'weight_override:' .. tenant)
end
call('HDEL', state, 'weight_overrides')
local options = queues.get_options(queue)
if options and options.tenant_default_override then
  options.tenant_default_override = nil
  options.needs_unblock = true
  queues.save_options(queue, options)
end
