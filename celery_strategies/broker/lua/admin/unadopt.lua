-- Undo adopt.lua in a queue without tenants: return a batch of jobs to the front of Kombu's list, the last one first.
-- ARGV: prefix, queue, priority, batch size
-- Returns: the number of jobs moved
-- Safe to repeat: call it until it returns 0.
local budget = require('budget')
local jobs = require('jobs')
local queues = require('queues')
local subqueues = require('subqueues')

local queue, priority, moved = ARGV[2], ARGV[3], 0
local options = queues.get_options(queue) or {}
-- In an ordered queue, a job that has reached the list could overtake those in the outbox.
if options.tenant_header or options.single_active then
  return 0
end
local key = keys.jobs(queue, priority, ids.NO_TENANT)
for _, ref in ipairs(call('ZREVRANGEBYSCORE', key, '+inf', constants.DUE_BELOW, 'LIMIT', 0, ARGV[4])) do
  local job = budget.has_remaining() and jobs.get(ref)
  if not job then
    break
  end
  subqueues.remove(job)
  subqueues.return_to_kombu(job, true)
  moved = moved + 1
end
if moved > 0 then
  call('HINCRBY', keys.state(queue), 'unadopted', moved) -- Another edit that still runs may have missed these.
end
subqueues.unlist_if_empty(queue, priority, ids.NO_TENANT)
return moved
