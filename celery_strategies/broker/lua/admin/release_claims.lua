-- Let a batch of a queue's unreported jobs be claimed at once, unless a worker may be reporting them.
-- ARGV: prefix, queue, batch size
-- Returns: the number of claims that were ended
-- Safe to repeat: call it until it returns 0.
local workers = require('workers')

local queue = ARGV[2]
if workers.has_live_worker(queue) then
  return 0
end
local refs = call('ZRANGEBYSCORE', keys.unreported(queue), '(0', '+inf', 'LIMIT', 0, ARGV[3])
for _, ref in ipairs(refs) do
  call('ZADD', keys.unreported(queue), 0, ref)
end
return #refs
