-- Delete subqueues, such as those of one tenant, in all priorities of a queue.
-- ARGV: prefix, queue, subqueue, ...
-- Returns: the number of messages deleted
-- Safe to repeat: the second call finds the subqueues empty.
local limits = require('limits')
local subqueues = require('subqueues')

local queue, deleted = ARGV[2], 0
for priority = 0, 9 do
  for i = 3, #ARGV do
    deleted = deleted + subqueues.delete(queue, priority, ARGV[i])
  end
end
limits.finish()
return deleted
