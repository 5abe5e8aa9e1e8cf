-- Sort new messages by tenant. Producers write only to Kombu's lists, so that stock producers keep working.
local budget = require('budget')
local commands = require('commands')
local fair_share = require('fair_share')
local ids = require('ids')
local keys = require('keys')
local messages = require('messages')
local queues = require('queues')
local subqueues = require('subqueues')
local unique = require('unique')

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
    local push, get_list = 'LPUSH', keys.jobs
    if keeps_position and queues.keeps_order(options, tenant) then
      push, get_list = 'RPUSH', subqueues.get_front_list
    end
    fair_share.record_weight(queue, priority, tenant, weight)
    if call(push, get_list(queue, priority, tenant), message) == 1 then
      subqueues.register(queue, priority, tenant)
    end
    commands.call_list('LTRIM', source, 0, -2)
    unique.on_classified(message)
    count = count + 1
  end
  subqueues.adjust_size(queue, count)
  return count
end

-- Put a message that has come due before its tenant's backlog. If its order matters, or with `for_kombu`, put it at the
-- back of Kombu's list instead.
function classifier.enqueue_due(queue, priority, message, for_kombu)
  local options = queues.get_options(queue) or {}
  local tenant, weight = messages.read_headers(message, options)
  if for_kombu or queues.keeps_order(options, tenant) then
    subqueues.push_to_kombu(queue, priority, message)
  else
    subqueues.push(queue, priority, tenant, message, { due = true, weight = weight })
  end
end

return classifier
