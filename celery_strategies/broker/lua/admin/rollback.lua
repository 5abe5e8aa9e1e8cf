-- Move a batch of classified and scheduled jobs back to Kombu's lists for stock workers: throttled and paused jobs
-- first, since they are the oldest, and the others in fair share order.
-- The caller first removes the tenant header and the limits from the queue's options.
-- When all are moved, free their unique keys, which a stock worker may not do.
-- ARGV: prefix, queue, batch size
-- Returns: {jobs moved, keys freed}, or nil if a strategies worker still consumes the queue
-- Errors: WRONGTYPE if a foreign key has the name of one of Kombu's lists
-- Safe to repeat: call it until both numbers are 0.
local budget = require('budget')
local fair_share = require('fair_share')
local loads = require('loads')
local scheduled = require('scheduled')
local subqueues = require('subqueues')
local tenants = require('tenants')
local unique = require('unique')

local queue = ARGV[2]
local batch_size = tonumber(ARGV[3])
local moved = 0
if call('ZCARD', keys.consumers(queue)) > 0 then
  return nil
end
for priority = 0, constants.LAST_PRIORITY do
  if not commands.call_list('LLEN', keys.kombu_list(queue, priority)) then
    return redis.error_reply('WRONGTYPE the queue is not a list')
  end
end

-- Return a blocked subqueue of a priority if there is one, else charge and return the tenant whose turn it is, else
-- nil.
local function select_subqueue(priority)
  local last, score = unpack(call('ZREVRANGE', keys.subqueues(queue, priority), 0, 0, 'WITHSCORES'))
  if not last or score == tenants.BLOCKED then
    return last
  end
  local turn = loads.peek(queue, priority)
  call('DEL', keys.unblocked(queue, priority, turn.tenant))
  fair_share.charge(turn)
  return turn.tenant
end

call('HSET', keys.state(queue), 'rolled_back', 1) -- A stopping worker may still put jobs back.
require('queues').mark_deleted_if_direct(queue)
for priority = 0, constants.LAST_PRIORITY do
  for _ = moved + 1, batch_size do
    local subqueue = budget.has_remaining() and select_subqueue(priority)
    if not subqueue then
      break
    end
    local job = subqueues.pop(queue, priority, subqueue)
    if job then
      subqueues.return_to_kombu(job)
      moved = moved + 1
    end
    subqueues.unlist_if_empty(queue, priority, subqueue)
  end
end
moved = moved + scheduled.drain(queue, math.huge, batch_size - moved, subqueues.return_to_kombu)
local freed = moved == 0 and unique.release_queued(queue, batch_size) or 0
return { moved, freed }
