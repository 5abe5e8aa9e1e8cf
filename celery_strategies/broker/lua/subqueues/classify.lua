-- Move a batch of a queue's new messages to their tenants' subqueues. One worker at a time does so, under a lease.
-- ARGV: prefix, worker id (optional: a command needs no lease), queue, batch size, priority, ...
-- Returns: the number of messages moved, or nil if another worker holds the lease. On a nearly full server, it can be 0
--   although messages are left.
-- Safe to repeat: each call moves the next batch.
local classifier = require('classifier')
local queues = require('queues')

local worker_id = ARGV[2]
local queue = ARGV[3]
local batch_size = tonumber(ARGV[4])
local LEASE_MS = 3000

local options = queues.get_options(queue)
local lease_key = keys.classifier(queue)
local needs_lease = worker_id ~= ''
if not options or not options.tenant_header then
  return 0
elseif needs_lease and (call('GET', lease_key) or worker_id) ~= worker_id then
  return nil
end
local moved = 0
for i = 5, #ARGV do
  moved = moved + classifier.classify(queue, ARGV[i], options, batch_size - moved)
end
if needs_lease and moved > 0 then
  call('SET', lease_key, worker_id, 'PX', LEASE_MS)
elseif needs_lease then
  call('DEL', lease_key)
end
return moved
