-- Classify a batch of the new messages in a reserved job's queue and priority. A slot calls this until the retry that
-- its job has published is at the front of the job's ordered sequence. The reservation blocks the sequence meanwhile.
-- ARGV: prefix, delivery tag
-- Returns: {messages moved, messages left}. Both are 0 if the job's order does not matter or its reservation has ended.
-- Safe to repeat: each call moves the next batch.
local classifier = require('classifier')
local queues = require('queues')
local reservations = require('reservations')

local BATCH_SIZE = 100

local reservation = reservations.find(ARGV[2])
local options = reservation and reservation.ordered and queues.get_options(reservation.queue)
if not options or queues.is_rolled_back(reservation.queue) then
  return { 0, 0 }
end
-- The order of the sequence depends on this, so it goes on even if Redis is nearly full.
local moved = classifier.classify(reservation.queue, reservation.priority, options, BATCH_SIZE, true)
return { moved, commands.call_list('LLEN', keys.kombu_list(reservation.queue, reservation.priority)) or 0 }
