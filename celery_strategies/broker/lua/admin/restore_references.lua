-- Find records to which nothing refers, because a key was deleted from outside, and put their jobs back. A job that
-- has lost its reservation may have run, so it is kept as failed.
-- ARGV: prefix, dry run (0 or 1), reference, ...
-- Returns: the number of such records
-- Safe to repeat: the second call finds the references.
local call = require('commands').call
local classifier = require('classifier')
local failed_jobs = require('failed_jobs')
local jobs = require('jobs')
local keys = require('keys')
local limits = require('limits')
local reservations = require('reservations')
local subqueues = require('subqueues')

-- Return whether a job is in the place that its record names.
local function is_in_place(job)
  if job.member then
    return call('ZSCORE', jobs.get_set(job.queue, job.state), job.member)
  elseif job.state == models.RecordState.QUEUED then
    return call('ZSCORE', keys.jobs(job.queue, job.priority, job.subqueue), job.ref)
  elseif job.state == models.RecordState.OUTBOX then
    return call('LPOS', keys.outbox, job.ref)
  end
  return reservations.find(job.tag)
end

-- Give a job a place again.
local function restore(job)
  if job.member then
    call('ZADD', jobs.get_set(job.queue, job.state), '0', job.member)
  elseif job.state == models.RecordState.QUEUED then
    subqueues.push(job, job.subqueue, {})
  elseif job.state == models.RecordState.OUTBOX then
    classifier.enqueue_due(job)
  else
    local reason = 'worker lost: the reservation of the job was deleted from Redis'
    failed_jobs.add(job, job, { reason = reason, cause = models.FailureCause.WORKER_LOST, started = true })
  end
end

local count = 0
for i = 3, #ARGV do
  local job = jobs.get(ARGV[i])
  if job and not is_in_place(job) then
    count = count + 1
    if ARGV[2] == '0' then
      restore(job)
    end
  end
end
limits.finish()
return count
