-- Restore the index entries of non-empty subqueues, which no fetch finds after the index was deleted from outside.
-- Remove those of empty subqueues, which edit_jobs.lua may leave.
-- ARGV: prefix, queue, dry run (0 or 1), then pairs: priority, subqueue
-- Returns: the number of these subqueues that were missing from the index
-- Safe to repeat: indexed subqueues are skipped.
local fair_share = require('fair_share')
local limits = require('limits')
local queues = require('queues')
local subqueues = require('subqueues')

local queue, write, missing = ARGV[2], ARGV[3] == '0', 0
if write then
  queues.enable_subqueues(queue)
end
for i = 4, #ARGV, 2 do
  local priority, subqueue = ARGV[i], ARGV[i + 1]
  if subqueues.get_length(queue, priority, subqueue) > 0 and not fair_share.get_score(queue, priority, subqueue) then
    missing = missing + 1
    if write then
      subqueues.register(queue, priority, subqueue)
    end
  elseif write then
    subqueues.unlist_if_empty(queue, priority, subqueue)
  end
end
limits.finish()
return missing
