-- Move jobs from the outbox to Kombu's lists. See subqueues.return_to_kombu().
-- ARGV: prefix, then for each job: reference, the digest of its record, its message with the record's changes
-- Returns: nil
-- Safe to repeat: the second call finds the jobs gone.
local jobs = require('jobs')
local subqueues = require('subqueues')

for i = 2, #ARGV, 3 do
  local ref, digest, message = unpack(ARGV, i, i + 2)
  local job = jobs.get(ref)
  local is_waiting = job and job.state == models.RecordState.OUTBOX
  if is_waiting and jobs.get_digest(job) ~= digest then
    break -- The job has just changed. The caller reads it again, and the others must stay behind it.
  end
  call('LREM', keys.outbox, 1, ref)
  if is_waiting then
    subqueues.push_to_kombu(job, message, job.front)
  end
end
