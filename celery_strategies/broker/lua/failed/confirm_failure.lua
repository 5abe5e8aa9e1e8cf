-- Record that a failed job has taken Celery's failure path.
-- ARGV: prefix, queue, entry id, what becomes of the record (Disposal in `models`)
-- Returns: nil
-- Safe to repeat: the second call changes nothing.
local call = require('commands').call
local failed_jobs = require('failed_jobs')
local keys = require('keys')

local queue, entry_id = ARGV[2], ARGV[3]
call('ZREM', keys.unreported(queue), entry_id)
call('DEL', keys.report_attempts(queue, entry_id))
if ARGV[4] == models.Disposal.DELETE then
  failed_jobs.remove(queue, entry_id)
  return
elseif ARGV[4] == models.Disposal.DELETE_ARGUMENTS then
  failed_jobs.remove_arguments(queue, entry_id)
  return
end
local record = failed_jobs.get(queue, entry_id)
if record then
  failed_jobs.on_reported(queue, entry_id, record)
end
