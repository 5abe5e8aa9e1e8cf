-- Replace the configured options of a queue. Every fetch reads them from Redis, so workers cannot disagree.
-- ARGV: prefix, queue, options (JSON; QueueOptions in models.py)
-- Returns: 1 if tenant limits may have changed (call unblock_tenants.lua next), else 0
-- Safe to repeat: the call only overwrites state.
local keys = require('keys')
local queues = require('queues')

local queue, options = ARGV[2], cjson.decode(ARGV[3])
local previous = queues.get_options(queue)
if not previous and not next(options) then
  return 0
end
previous = previous or {}

-- Return the tenant limits in a queue's options as text. Equal limits may yield different text, which does no harm.
local function encode_tenant_limits(source)
  return cjson.encode({ source.tenant_limits or {}, source.tenant_default_limit or {} })
end

local any_limit = options.queue_limit or options.tenant_limits or options.tenant_default_limit
options.has_limits = previous.has_limits or any_limit and true
options.tenant_default_override = previous.tenant_default_override
-- Even empty options are kept, because jobs may remain in the queue's subqueues.
queues.save_options(queue, options)
if options.share_by_time then
  redis.call('HSET', keys.state(queue), 'share_by_time', 1)
else
  redis.call('HDEL', keys.state(queue), 'share_by_time')
end
queues.wake_workers(queue)
return encode_tenant_limits(options) ~= encode_tenant_limits(previous) and 1 or 0
