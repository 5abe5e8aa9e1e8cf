-- Move a batch of a queue's new messages to their tenants' subqueues. One worker at a time does so, under a lease.
-- ARGV: prefix, worker id, queue, batch size, priority, ...
-- Returns: the number of messages moved, or nil if another worker holds the lease
-- Safe to repeat: each call moves the next batch.
local classifier = require('classifier')
local memory = require('memory')
local queues = require('queues')

local worker_id, queue, batch_size = ARGV[2], ARGV[3], tonumber(ARGV[4])
local LEASE_MS = 3000

local options, lease_key = queues.get_options(queue), keys.classifier(queue)
-- Records take memory. On a full Redis, fetches classify only what they need.
if not options or not options.tenant_header or memory.is_full() then
  return 0
elseif (call('GET', lease_key) or worker_id) ~= worker_id then
  return nil
end
local moved = 0
for i = 5, #ARGV do
  moved = moved + classifier.classify(queue, ARGV[i], options, batch_size - moved)
end
if moved > 0 then
  call('SET', lease_key, worker_id, 'PX', LEASE_MS)
else
  call('DEL', lease_key)
end
return moved
