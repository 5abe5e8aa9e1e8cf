-- Recompute the number of jobs in a queue's subqueues, which max_len and min_len use. This takes some
-- milliseconds for each 10,000 tenants, so only the repair command calls it.
-- ARGV: prefix, queue
-- Returns: by how many jobs the counter was wrong
-- Safe to repeat: the counter depends only on the subqueues.
local subqueues = require('subqueues')

local queue = ARGV[2]
local actual = 0
for priority = 0, constants.LAST_PRIORITY do
  for _, subqueue in ipairs(call('ZRANGE', keys.subqueues(queue, priority), 0, -1)) do
    actual = actual + subqueues.get_length(queue, priority, subqueue)
  end
end
local stored = tonumber(call('HGET', keys.state(queue), 'size')) or 0
if stored ~= actual then
  call('HSET', keys.state(queue), 'size', actual)
end
return math.abs(actual - stored)
