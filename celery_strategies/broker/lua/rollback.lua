-- Move a batch of classified and scheduled messages back to Kombu's lists for stock workers, in fair share order.
-- The caller first removes the tenant header and the limits from the queue's options.
-- ARGV: prefix, queue, batch size
-- Returns: the number of messages moved, or nil if a strategies worker still consumes the queue
-- Safe to repeat: call it until it returns 0.
local cleanup = require('cleanup')
local fair_share = require('fair_share')
local keys = require('keys')
local scheduled = require('scheduled')

local queue, batch_size, moved = ARGV[2], tonumber(ARGV[3]), 0
if redis.call('ZCARD', keys.consumers(queue)) > 0 then
  return nil
end
for priority = 0, 9 do
  local index = keys.subqueues(queue, priority)
  -- Pauses and limits do not apply to stock workers.
  local blocked = redis.call('ZRANGEBYSCORE', index, fair_share.BLOCKED, fair_share.BLOCKED, 'LIMIT', 0, batch_size)
  for _, subqueue in ipairs(blocked) do
    cleanup.remove_from_wait_lists(queue, priority, subqueue)
    fair_share.activate(queue, priority, subqueue)
  end
  while moved < batch_size do
    local subqueue, finish_time = fair_share.peek(queue, priority)
    if not subqueue then
      break
    end
    local list = keys.jobs(queue, priority, subqueue)
    local virtual_time, cost = fair_share.get_time_and_cost(queue, priority, subqueue)
    if redis.call('LMOVE', list, keys.kombu_list(queue, priority), 'RIGHT', 'LEFT') then
      fair_share.adjust_size(queue, -1)
      fair_share.advance_time(queue, priority, virtual_time, finish_time)
      moved = moved + 1
    end
    if redis.call('EXISTS', list) == 1 then
      redis.call('ZADD', index, finish_time + cost, subqueue)
    else
      fair_share.remove(queue, priority, subqueue)
    end
  end
end
return moved + scheduled.promote(queue, '+inf', batch_size - moved)
