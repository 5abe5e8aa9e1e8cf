-- Record that Celery has been told of a failed or cancelled job.
-- ARGV: prefix, reference, the delivery tag of the failure or the record's `cancelled_at`, what becomes of a failed job
--   (Disposal in `models`), the caller's settings for a cancelled one (optional; see _history.lua)
-- Returns: nil
-- Safe to repeat: the second call changes nothing.
local failed_jobs = require('failed_jobs')
local finished = require('finished')

local job = failed_jobs.get_reportable(ARGV[2])
if not job or (job.cancelled_at or job.tag) ~= ARGV[3] then
  return -- An operator has retried or deleted the job.
end
call('ZREM', keys.unreported(job.queue), job.ref)
if not job.failure then
  require('history').add_reported(job, ARGV[5])
elseif ARGV[4] == models.Disposal.DELETE then
  finished.delete(job)
elseif ARGV[4] == models.Disposal.DELETE_ARGUMENTS then
  failed_jobs.remove_arguments(job)
elseif ARGV[4] == models.Disposal.KEEP_ERROR then
  failed_jobs.keep_error(job)
else
  failed_jobs.end_report(job)
end
