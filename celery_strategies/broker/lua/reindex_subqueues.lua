-- Restore the index entries of non-empty subqueues, which no fetch finds after the index was deleted from outside.
-- ARGV: prefix, queue, dry run (0 or 1), then pairs: priority, subqueue
-- Returns: the number of these subqueues that were missing from the index
-- Safe to repeat: indexed subqueues are skipped.
local clock = require('clock')
local fair_share = require('fair_share')
local ids = require('ids')
local keys = require('keys')
local limits = require('limits')
local queues = require('queues')

local queue, write, missing = ARGV[2], ARGV[3] == '0', 0
if write then
  queues.enable_subqueues(queue)
end
for i = 4, #ARGV, 2 do
  local priority, subqueue = ARGV[i], ARGV[i + 1]
  local has_jobs = redis.call('EXISTS', keys.jobs(queue, priority, subqueue)) == 1
  if has_jobs and not redis.call('ZSCORE', keys.subqueues(queue, priority), subqueue) then
    missing = missing + 1
    local tenant, throttled_by = ids.parse_subqueue(subqueue)
    if write and throttled_by then
      limits.block_subqueue(throttled_by, queue, priority, subqueue, clock.now_ms)
    elseif write then
      fair_share.activate(queue, priority, tenant)
    end
  end
end
limits.finish()
return missing
