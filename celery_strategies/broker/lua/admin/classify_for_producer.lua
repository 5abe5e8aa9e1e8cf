-- Classify a batch of a queue's new messages, so that a producer can count a tenant's backlog. A stopping worker
-- classifies nothing itself. Without a live worker of ours, the messages stay in Kombu's lists, for stock workers.
-- ARGV: prefix, queue, batch size, priorities of Kombu's lists (digits)
-- Returns: the number of messages moved
-- Safe to repeat: each call moves the next batch.
local classifier = require('classifier')
local queues = require('queues')
local workers = require('workers')

local queue = ARGV[2]
local batch_size = tonumber(ARGV[3])

-- In a deploy, a producer may belong to another release than the workers.
if tonumber(call('GET', keys.layout)) ~= constants.LAYOUT_VERSION then
  return 0
end
local options = queues.get_options(queue)
if not options or not options.tenant_header or not workers.has_live_worker(queue) then
  return 0
end
local moved = 0
for priority in ARGV[4]:gmatch('%d') do
  moved = moved + classifier.classify(queue, priority, options, batch_size - moved)
end
return moved
