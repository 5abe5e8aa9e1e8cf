-- Delete a queue's new and scheduled messages, and a batch of its subqueues. Running jobs and dead letters stay.
-- ARGV: prefix, queue, batch size (subqueues)
-- Returns: the number of messages deleted
-- Safe to repeat: call it until it returns 0.
local cleanup = require('cleanup')
local keys = require('keys')
local limits = require('limits')

local queue, remaining = ARGV[2], tonumber(ARGV[3])
local deleted = redis.call('ZCARD', keys.scheduled(queue))
redis.call('UNLINK', keys.scheduled(queue))
for priority = 0, 9 do
  local list = keys.kombu_list(queue, priority)
  deleted = deleted + redis.call('LLEN', list)
  redis.call('UNLINK', list)
  local subqueues = remaining > 0 and redis.call('ZRANGE', keys.subqueues(queue, priority), 0, remaining - 1) or {}
  for _, subqueue in ipairs(subqueues) do
    deleted = deleted + cleanup.delete_subqueue(queue, priority, subqueue)
  end
  remaining = remaining - #subqueues
end
limits.finish()
return deleted
