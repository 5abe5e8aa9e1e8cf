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

-- Small messages are read this many at a time. Their size is unknown until then, so a call may read, but not move, as
-- many large ones beyond its byte budget.
local MAX_READ, MAX_SMALL_BYTES = 16, 10000
-- Decoding a message, and listing a new tenant, take ten times as long as moving a message.
local MAX_DECODED = 100

-- Add the messages of each of some tenants to the back of its subqueue, and record their weight headers.
local function push_all(queue, priority, arrivals)
  for _, arrival in ipairs(arrivals) do
    local tenant = arrival.tenant
    fair_share.record_weight(queue, priority, tenant, arrival.first_weight)
    if call('LPUSH', keys.jobs(queue, priority, tenant), unpack(arrival)) == #arrival then
      subqueues.register(queue, priority, tenant)
    end
    if arrival.last_weight ~= arrival.first_weight then
      fair_share.record_weight(queue, priority, tenant, arrival.last_weight)
    end
  end
end

-- Add a retry to the front of its job's ordered sequence.
local function push_retry(queue, priority, tenant, weight, message)
  fair_share.record_weight(queue, priority, tenant, weight)
  if call('RPUSH', subqueues.get_front_list(queue, priority, tenant), message) == 1 then
    subqueues.register(queue, priority, tenant)
  end
end

-- Return an iterator over up to `limit` of the oldest messages in one of Kombu's lists, while the byte budget lasts.
local function iterate_oldest(list, limit)
  local unread, position, count, read_size = {}, 0, 0, 1
  return function()
    if count >= limit or not budget.has_remaining() then
      return nil
    elseif position == 0 then
      unread = commands.call_list('LRANGE', list, -math.min(count + read_size, limit), -count - 1) or {}
      position, read_size = #unread, math.min(2 * read_size, MAX_READ)
    end
    local message = unread[position]
    if message then
      budget.spend(message)
      position, count, read_size = position - 1, count + 1, #message > MAX_SMALL_BYTES and 1 or read_size
    end
    return message
  end
end

-- Move up to `batch_size` of the oldest messages from Kombu's list to the back of their tenants' subqueues. A retry
-- that returns to its job's ordered sequence goes to the front. Returns the number moved. Stops early when the byte
-- budget is spent, or after MAX_DECODED. Also records the weight headers, and lists new tenants in the index.
function classifier.classify(queue, priority, options, batch_size)
  if batch_size <= 0 then
    return 0
  end
  local source, read_headers = keys.kombu_list(queue, priority), messages.create_header_reader(options)
  -- For each tenant, in the order of their first messages: an array of its messages, which also has the tenant's
  -- fields.
  local arrivals, by_tenant, count, decoded = {}, {}, 0, 0
  for message in iterate_oldest(source, batch_size) do
    local tenant, weight, retried_in, was_decoded = read_headers(message)
    if retried_in and retried_in == ids.sequence(queue, priority, tenant) and queues.keeps_order(options, tenant) then
      push_all(queue, priority, arrivals)
      arrivals, by_tenant = {}, {}
      push_retry(queue, priority, tenant, weight, message)
    else
      local arrival = by_tenant[tenant]
      if not arrival then
        arrival = { tenant = tenant, first_weight = weight }
        arrivals[#arrivals + 1], by_tenant[tenant] = arrival, arrival
      end
      arrival[#arrival + 1], arrival.last_weight = message, weight or arrival.last_weight
    end
    unique.on_classified(message)
    count, decoded = count + 1, decoded + (was_decoded and 1 or 0)
    if decoded == MAX_DECODED then
      break
    end
  end
  push_all(queue, priority, arrivals)
  if count > 0 then
    commands.call_list('LTRIM', source, 0, -count - 1)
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
