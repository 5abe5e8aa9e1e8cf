-- Record that the task id of a job that is unique until its end has no result yet. Any result that a producer finds
-- from now on is this job's own, and shows that the job has ended. Without this, only the job's ack frees its key.
-- ARGV: prefix, delivery tag
-- Returns: nil
-- Safe to repeat: the call only overwrites state.
local reservations = require('reservations')
local unique = require('unique')

local key, hash = unique.find((reservations.find(ARGV[2]) or {}).unique)
if key then
  call('HSET', hash, 'awaits_result', 1)
end
