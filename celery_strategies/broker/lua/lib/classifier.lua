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

-- Small messages are read this many at a time. Their size is unknown until then, so a call may read, but not move, as
-- many large ones beyond its byte budget.
local MAX_READ, MAX_SMALL_BYTES = 32, 10000
-- Decoding a message, and listing a new tenant, take ten times as long as moving a message.
local MAX_DECODED = 100
-- By how many bytes the properties of one message may be longer than those of the previous one.
local PROPERTIES_SLACK = 16
-- Only a message with a unique key has this before its last byte.
local QUOTE = 34

-- The messages of one call that are bound for the back of their tenants' subqueues.
local Batch = {}
Batch.__index = Batch

-- Return an empty batch.
local function create_batch(queue, priority, options)
  local batch = { queue = queue, priority = priority, options = options, decoded = 0 }
  -- `arrivals` has an array of messages for each tenant, in the order of their first ones. `known` has the results of
  -- read_headers() by the result of find_tenant_text().
  batch.arrivals, batch.by_tenant, batch.known = {}, {}, {}
  return setmetatable(batch, Batch)
end

-- Push the messages, record their weight headers, list new tenants in the index, and empty the batch.
function Batch:flush()
  local queue, priority = self.queue, self.priority
  for _, arrival in ipairs(self.arrivals) do
    local tenant = arrival.tenant
    fair_share.record_weight(queue, priority, tenant, arrival.first_weight)
    if call('LPUSH', keys.jobs(queue, priority, tenant), unpack(arrival)) == #arrival then
      subqueues.register(queue, priority, tenant)
    end
    if arrival.last_weight ~= arrival.first_weight then
      fair_share.record_weight(queue, priority, tenant, arrival.last_weight)
    end
  end
  self.arrivals, self.by_tenant = {}, {}
end

-- Add a message, decoding it unless its `text` is known. A retry that returns to its ordered sequence is pushed to the
-- front at once. Otherwise returns the tenant's array, to which messages with the same text may be appended.
function Batch:add(message, text)
  local queue, priority, headers = self.queue, self.priority, self.known[text]
  if not headers then
    headers, self.decoded = { messages.read_headers(message, self.options) }, self.decoded + 1
    self.known[text or false] = text and headers
  end
  local tenant, weight, retried_in = headers[1], headers[2], headers[3]
  if
    retried_in
    and retried_in == ids.sequence(queue, priority, tenant)
    and queues.keeps_order(self.options, tenant)
  then
    self:flush()
    fair_share.record_weight(queue, priority, tenant, weight)
    if call('RPUSH', subqueues.get_front_list(queue, priority, tenant), message) == 1 then
      subqueues.register(queue, priority, tenant)
    end
    return nil
  end
  local arrival = self.by_tenant[tenant]
  if not arrival then
    arrival = { tenant = tenant, first_weight = weight }
    self.arrivals[#self.arrivals + 1], self.by_tenant[tenant] = arrival, arrival
  end
  arrival[#arrival + 1], arrival.last_weight = message, weight or arrival.last_weight
  return arrival
end

-- Move up to `batch_size` of the oldest messages from Kombu's list to the back of their tenants' subqueues. A retry
-- that returns to its job's ordered sequence goes to the front. Returns the number moved. Stops early when the byte
-- budget is spent, or after MAX_DECODED.
--
-- A flood has long runs of one tenant. For those, the inner loop only searches for the previous message's text.
function classifier.classify(queue, priority, options, batch_size)
  if batch_size <= 0 then
    return 0
  end
  local source, batch = keys.kombu_list(queue, priority), create_batch(queue, priority, options)
  local has_sequences, find, byte = options.ordered or options.single_active, string.find, string.byte
  local count, bytes, max_bytes, read_size = 0, 0, budget.spend_bytes(0), 1
  local run, text, distance
  while count < batch_size and bytes < max_bytes and batch.decoded < MAX_DECODED do
    local unread = commands.call_list('LRANGE', source, -math.min(count + read_size, batch_size), -count - 1) or {}
    batch_size, read_size = #unread < read_size and count + #unread or batch_size, math.min(2 * read_size, MAX_READ)
    for i = #unread, 1, -1 do
      local message = unread[i]
      local may_be_retry = has_sequences and messages.may_have_sequence(message)
      if run and not may_be_retry and find(message, text, -distance - PROPERTIES_SLACK, true) then
        run[#run + 1] = message
      else
        text, distance = nil, nil
        if not may_be_retry and batch_size > 1 then
          text, distance = messages.find_tenant_text(message, options)
        end
        run = batch:add(message, text)
        run = text and run
      end
      if byte(message, -2) == QUOTE then
        require('unique').on_classified(message)
      end
      count, bytes, read_size = count + 1, bytes + #message, #message > MAX_SMALL_BYTES and 1 or read_size
      if bytes >= max_bytes or batch.decoded == MAX_DECODED then
        break
      end
    end
  end
  batch:flush()
  if count > 0 then
    budget.spend_bytes(bytes)
    commands.call_list('LTRIM', source, 0, -count - 1)
    subqueues.adjust_size(queue, count)
  end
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
