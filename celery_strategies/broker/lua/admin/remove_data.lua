-- Delete some finished jobs, or some keys, while no worker is registered. Keys are deleted only while no job has a
-- record, so that a job which has arrived since the caller's check is never lost.
-- ARGV: prefix, 'jobs' or 'keys', then references or keys (with the prefix)
-- Returns: 1, or 0 if nothing was deleted because there is a worker or a job
-- Safe to repeat: the second call finds nothing to delete.
local finished = require('finished')
local jobs = require('jobs')

if redis.call('EXISTS', keys.workers) == 1 then
  return 0
elseif ARGV[2] == 'keys' then
  if redis.call('EXISTS', keys.records, keys.messages) > 0 then
    return 0
  end
  redis.call('UNLINK', unpack(ARGV, 3))
  return 1
end
for i = 3, #ARGV do
  local job = jobs.get(ARGV[i]) or {}
  if job.state == models.RecordState.FAILED or job.kind == 'history' then
    finished.delete(job)
  end
end
return 1
