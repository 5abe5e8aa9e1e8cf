-- Classify a batch of the new messages in a reserved job's queue and priority. A slot calls this until the retry that
-- its job has published is at the front of the job's ordered sequence. The reservation blocks the sequence meanwhile.
-- If Redis has no room for the records of the backlog, the call looks for the retry instead, from the newest message.
-- ARGV: prefix, delivery tag, the number of the newest messages that earlier calls have searched
-- Returns: {messages moved, messages searched, messages left}. All are 0 if the job's order does not matter, its
--   reservation has ended, or the search has found the retry.
-- Safe to repeat: each call moves the next batch, or searches the same one.
local budget = require('budget')
local classifier = require('classifier')
local messages = require('messages')
local queues = require('queues')
local reservations = require('reservations')
local room = require('room')

local BATCH_SIZE = 100

local reservation = reservations.find(ARGV[2])
local options = reservation and reservation.ordered and queues.get_options(reservation.queue)
if not options or queues.is_rolled_back(reservation.queue) then
  return { 0, 0, 0 }
end
local queue = reservation.queue
local priority = reservation.priority
local list = keys.kombu_list(queue, priority)
local length = commands.call_list('LLEN', list) or 0
if room.count_allowed(queue) >= math.min(length, BATCH_SIZE) then
  local moved = classifier.classify(queue, priority, options, BATCH_SIZE)
  return { moved, 0, length - moved }
end

local own_tenant = ids.parse_subqueue(reservation.subqueue)
local first = tonumber(ARGV[3])
local index = first
while index < math.min(length, first + BATCH_SIZE) and budget.has_remaining() do
  local message = redis.call('LINDEX', list, index)
  local tenant, _, retried_in = messages.read_headers(messages.decode(message), options)
  if tenant == own_tenant and retried_in == ids.sequence(queue, priority, tenant) then
    classifier.classify_message(queue, priority, options, message)
    return { 0, 0, 0 }
  end
  budget.spend(message)
  index = index + 1
end
return { 0, index - first, length - index }
