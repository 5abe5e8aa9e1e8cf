-- Sort new messages by tenant. Producers write only to Kombu's lists, so that stock producers keep working.
local fair_share = require('fair_share')
local groups = require('groups')
local ids = require('ids')
local keys = require('keys')
local messages = require('messages')

local classifier = {}

-- Move up to `batch_size` of the oldest messages from Kombu's list to the back of their tenants' subqueues. A retry in
-- a FIFO group goes to the front. Returns the number moved.
function classifier.classify(queue, priority, options, batch_size)
  local source = keys.kombu_list(queue, priority)
  local count = math.min(batch_size, redis.call('LLEN', source))
  for _ = 1, count do
    local tenant, weight, is_retry = messages.read_headers(redis.call('LINDEX', source, -1), options)
    if weight then
      fair_share.record_weight(queue, priority, tenant, weight)
    end
    -- A failing script is not rolled back. With LMOVE, the message is always in exactly one list.
    local destination = keys.jobs(queue, priority, tenant)
    if is_retry and options.ordered then
      redis.call('LMOVE', source, destination, 'RIGHT', 'RIGHT')
      groups.resume_after_retry(ids.tenant_limit(queue, tenant))
    else
      redis.call('LMOVE', source, destination, 'RIGHT', 'LEFT')
    end
    if redis.call('LLEN', destination) == 1 then
      fair_share.activate(queue, priority, tenant)
    end
  end
  fair_share.adjust_size(queue, count)
  return count
end

return classifier
