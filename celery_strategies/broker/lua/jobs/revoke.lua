-- Revoke jobs. A job with a record is marked in that, for however long it waits. The set `revoked` is for messages that
-- have no record yet, and jobs.create() reads it.
-- ARGV: prefix, time to live (seconds), the most ids to keep, 1 to renew an earlier revoke of an id, task id, ...
-- Returns: nil
-- Safe to repeat: the call only overwrites state.
local jobs = require('jobs')
local memory = require('memory')

-- A small server keeps fewer ids. Running workers still know the others, as in Celery.
local MEMORY_SHARE, ID_BYTES, MIN_IDS = 0.1, 150, 1000
local max_ids = memory.count_fitting(MEMORY_SHARE, ID_BYTES, MIN_IDS, tonumber(ARGV[3]))
local expires_at, renews = clock.now_seconds + ARGV[2], ARGV[4] == '1'

-- Mark the unfinished jobs with a task id. Returns whether one of them waits.
local function mark(task_id)
  local is_waiting = false
  for _, job in ipairs(jobs.find(task_id)) do
    if job.state ~= models.RecordState.FAILED and job.state ~= models.RecordState.SUCCEEDED then
      job.revoked, is_waiting = true, is_waiting or job.state ~= models.RecordState.RUNNING
      jobs.save(job)
    end
  end
  return is_waiting
end

for i = 5, #ARGV do
  -- A waiting job needs its id in the set only if its message arrives a second time. So when a backlog is cancelled,
  -- its ids do not push out the others.
  if not mark(ARGV[i]) or call('ZCARD', keys.revoked) < math.min(MIN_IDS, max_ids / 2) then
    call('ZADD', keys.revoked, renews and 'GT' or 'NX', expires_at, ARGV[i])
  end
end
call('ZREMRANGEBYRANK', keys.revoked, 0, -max_ids - 1)
