-- Sort new messages by tenant. Producers write only to Kombu's lists, so that stock producers keep working.
local budget = require('budget')
local commands = require('commands')
local fair_share = require('fair_share')
local ids = require('ids')
local keys = require('keys')
local messages = require('messages')
local queues = require('queues')
local subqueues = require('subqueues')

local call = commands.call

local classifier = {}

-- Move up to `batch_size` of the oldest messages from Kombu's list to the back of their tenants' subqueues. A retry
-- that returns to its job's ordered sequence goes to the front. Returns the number moved. Stops early when the byte
-- budget is spent. Also records the weight headers, and lists new tenants in the index.
function classifier.classify(queue, priority, options, batch_size)
  local source, count = keys.kombu_list(queue, priority), 0
  while count < batch_size and budget.has_remaining() do
    local message = commands.call_list('LINDEX', source, -1)
    if not message then
      break
    end
    budget.spend(message)
    local tenant, weight, retried_in = messages.read_headers(message, options)
    local keeps_position = retried_in and retried_in == ids.sequence(queue, priority, tenant)
    local push = keeps_position and queues.keeps_order(options, tenant) and 'RPUSH' or 'LPUSH'
    fair_share.record_weight(queue, priority, tenant, weight)
    if call(push, keys.jobs(queue, priority, tenant), message) == 1 then
      subqueues.register(queue, priority, tenant)
    end
    commands.call_list('LTRIM', source, 0, -2)
    count = count + 1
  end
  subqueues.adjust_size(queue, count)
  return count
end

return classifier
