-- Delete the jobs of a queue that are not running.
local commands = require('commands')
local keys = require('keys')
local subqueues = require('subqueues')

local call = commands.call

local backlog = {}

-- Delete a queue's scheduled messages, Kombu's lists of the `priorities` (a string of digits), and up to `batch_size`
-- subqueues. Returns the number of messages deleted. Subqueues of all priorities count toward the batch.
function backlog.delete_batch(queue, priorities, batch_size)
  local remaining, deleted = batch_size, call('ZCARD', keys.scheduled(queue))
  call('UNLINK', keys.scheduled(queue), keys.scheduled_counts(queue))
  for priority = 0, constants.LAST_PRIORITY do
    local list, index = keys.kombu_list(queue, priority), keys.subqueues(queue, priority)
    local length = priorities:find(priority) and commands.call_list('LLEN', list)
    if length then
      deleted = deleted + length
      commands.call_list('UNLINK', list)
    end
    if remaining > 0 then
      -- From the end, where the throttled subqueues are: a tenant stays listed while one of them is unblocked.
      for _, subqueue in ipairs(call('ZREVRANGE', index, 0, remaining - 1)) do
        deleted, remaining = deleted + subqueues.delete(queue, priority, subqueue), remaining - 1
      end
    end
  end
  return deleted
end

return backlog
