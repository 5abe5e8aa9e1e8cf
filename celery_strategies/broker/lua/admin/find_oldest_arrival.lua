-- Find how far a stock worker would have got in a queue: to the oldest job that no slot has fetched yet.
-- ARGV: prefix, queue, priority, subqueue, ...
-- Returns: the lowest arrival of such a job at the head of these subqueues (see _subqueues.lua), or nil
-- Safe to repeat: the call only reads.
local jobs = require('jobs')

local oldest
for i = 4, #ARGV do
  local key = keys.jobs(ARGV[2], ARGV[3], ARGV[i])
  local ref, score = unpack(call('ZRANGEBYSCORE', key, constants.DUE_BELOW, '+inf', 'WITHSCORES', 'LIMIT', '0', '1'))
  local job = ref and jobs.get(ref)
  if job and not job.arrival then -- Only the first fetch moves the arrival from the score to the record.
    oldest = math.min(oldest or math.huge, tonumber(score))
  end
end
return oldest
