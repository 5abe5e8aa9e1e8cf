-- Delete a queue's new and scheduled messages, and a batch of its subqueues. Running jobs and dead letters stay.
-- ARGV: prefix, queue, batch size (subqueues)
-- Returns: the number of messages deleted
-- Safe to repeat: call it until it returns 0.
local commands = require('commands')
local keys = require('keys')
local limits = require('limits')
local subqueues = require('subqueues')

local call = commands.call

local queue, remaining = ARGV[2], tonumber(ARGV[3])
local deleted = call('ZCARD', keys.scheduled(queue))
call('UNLINK', keys.scheduled(queue))
for priority = 0, 9 do
  local list, index = keys.kombu_list(queue, priority), keys.subqueues(queue, priority)
  local length = commands.call_list('LLEN', list)
  if length then
    deleted = deleted + length
    commands.call_list('UNLINK', list)
  end
  -- From the end, where the throttled subqueues are: a tenant stays listed while one of them is unblocked.
  for _, subqueue in ipairs(remaining > 0 and call('ZREVRANGE', index, 0, remaining - 1) or {}) do
    deleted, remaining = deleted + subqueues.delete(queue, priority, subqueue), remaining - 1
  end
end
limits.finish()
return deleted
