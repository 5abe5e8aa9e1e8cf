-- Failed jobs. The `failure` in the record of such a job has:
--   reason, cause (FailureCause in `models`), started, and optionally error and traceback
--   death     a DeathCause in `models`, if the job was lost with its worker or its process. Python words that, with
--             `exit_status` if it is known. The queue's set `died` lists such a job.
--   is_lost   true if the job's worker has lost its lease
--   stops     true if the job has stopped its ordered sequence. Such a job is never dropped.
--   redacted  true if it is kept without its arguments, and so cannot be retried
--   hidden    true if that is because its caller has hidden them. Otherwise it is kept only to stop its sequence.
local budget = require('budget')
local cancelled_jobs = require_lazily('cancelled_jobs')
local finished = require('finished')
local hooks = require('hooks')
local jobs = require('jobs')
local messages = require('messages')
local reservations = require('reservations')
local runs = require('runs')
local stats = require('stats')
local subqueues = require_lazily('subqueues')
local superseded = require('superseded')
local workers = require('workers')

local failed_jobs = {}

-- Return the record of a failed job, or nil if the reference is that of no such job.
function failed_jobs.get(ref)
  local job = jobs.get(ref)
  return job and job.failure and job or nil
end

-- Reduce a record to what identifies its job. Even the text of an exception may quote the arguments.
local function redact(job)
  local failure = job.failure
  hooks.notify('on_deleted', job)
  local envelope = messages.decode(jobs.get_message(job))
  envelope.properties[constants.EARLIER_RUNS_PROPERTY] = nil
  finished.strip(job, envelope, { 'task', job.tenant_header })
  failure.reason = 'kept without its arguments, because of keep_failed=False'
  failure.traceback = nil
  failure.redacted = true
end

-- Delete the arguments that a job's caller has hidden, and what the job has saved. Its error stays, without them, and
-- so do `later_ids`, by which a search finds the job's workflow.
local function drop_hidden(job, later_ids)
  local failure = job.failure
  hooks.notify('on_deleted', job)
  local names = { 'task', 'root_id', 'parent_id', 'group', 'retries', 'argsrepr', 'kwargsrepr', 'shadow' }
  names[#names + 1] = job.tenant_header
  local envelope = messages.decode(jobs.get_message(job))
  envelope.properties[constants.LATER_IDS_PROPERTY] = later_ids ~= '' and later_ids or nil
  local size = finished.strip(job, envelope, names)
  job.size = size + #failure.reason + #(failure.traceback or '')
  failure.redacted = true
  failure.hidden = true
end

-- Delete a job whose arguments must not be kept. If it has stopped its sequence, delete only those.
function failed_jobs.remove_arguments(job)
  if job.failure.stops then
    redact(job)
    jobs.save(job)
  else
    finished.delete(job)
  end
end

-- Save a failed job, and let the retention count it. The caller must have passed the job to a slot for Celery's failure
-- path. `is_reported` says that this has ended, or never will.
function failed_jobs.keep(job, is_reported)
  if job.failure.stops then
    jobs.save(job)
  else
    finished.keep(job, is_reported and job.failure.started and 'evictable' or 'protected')
  end
end

-- Return the record of a failed or cancelled job, or nil if the reference is that of no such job.
function failed_jobs.get_reportable(ref)
  local job = jobs.get(ref)
  return job and (job.failure or job.cancelled_at) and job or nil
end

-- Note that Celery has been told of such a job, or never will be. A cancelled job is then deleted.
function failed_jobs.end_report(job)
  if job.failure then
    failed_jobs.keep(job, true)
  else
    jobs.delete(job.ref)
  end
end

-- Like end_report(), for a failed job with hidden arguments. One that has stopped its sequence needs them to go on.
function failed_jobs.keep_error(job, later_ids)
  if not job.failure.stops and not job.failure.redacted then
    require('retention').set_kind(job, nil) -- It may count the job's old size.
    drop_hidden(job, later_ids)
  end
  failed_jobs.keep(job, true)
end

-- Give up on the reports of a batch of a queue's failed and cancelled jobs. Returns whether there were any.
function failed_jobs.abandon_reports(queue, batch_size)
  local refs = call('ZRANGE', keys.unreported(queue), 0, batch_size - 1)
  for _, ref in ipairs(refs) do
    call('ZREM', keys.unreported(queue), ref)
    local job = failed_jobs.get_reportable(ref)
    if job then
      failed_jobs.end_report(job)
    end
  end
  return #refs > 0
end

-- Return whether a job ends as cancelled in place of a failure. A revoke leaves a job alone that runs to its own end.
local function ends_as_cancelled(job, failure)
  if job.cancelled == models.CancelReason.REVOKED then
    return not failure.started or failure.cause == models.FailureCause.TERMINATED
  end
  return job.cancelled ~= nil
end

-- Keep a reserved job as failed, and count the failure, by default without a run time. Unless the
-- cause is 'reported', the job waits for a slot to take Celery's failure path: see claim_report.lua. The caller must
-- still release the reservation.
function failed_jobs.add(reservation, job, failure, stats_entry, later_ids)
  if ends_as_cancelled(job, failure) then
    if failure.started then
      runs.add(job, models.RunOutcome.CANCELLED)
      job.was_running = true
    end
    job.has_failed = failure.cause == models.FailureCause.REPORTED or nil
    return cancelled_jobs.add(job)
  end
  local queue = job.queue
  local worker_id = reservations.parse_tag(job.tag)
  local message = jobs.get_message(job)
  budget.spend(message)
  if (stats_entry or '') ~= '' then
    stats.record(queue, stats_entry, reservation)
  else
    -- A message that no worker could run may name any task, and the number of counters must be bounded.
    local task = failure.started and messages.read_task(messages.decode(message)) or ''
    stats.record(queue, '0 failed::' .. task, reservation) -- The run time is unknown.
  end
  hooks.notify('on_ended', reservation, true)
  failure.stops = subqueues.stops_at_failure(reservation) or nil
  job.failure = failure
  local info = workers.get_info(worker_id)
  job.worker = info.name or worker_id
  job.tenant_header = job.tenant_unread and info.tenant_header ~= '' and info.tenant_header or nil
  job.size = #message + #(job.properties or '') + #failure.reason + #(failure.traceback or '')
  job.size = job.size + (job.runs and #cjson.encode(job.runs) or 0)
  runs.set_run_time(job, stats_entry)
  if failure.redacted then
    redact(job)
  elseif failure.hidden then
    drop_hidden(job, later_ids)
  end
  jobs.file(job, models.RecordState.FAILED, clock.precise_ms)
  if failure.death then
    call('ZADD', keys.died(queue), '0', job.member)
  end
  superseded.watch(job)
  if failure.stops then
    subqueues.stop_sequence(job, ids.failure(job.ref))
  end
  if failure.cause == models.FailureCause.REPORTED then
    failed_jobs.keep(job, true)
  else
    jobs.request_report(job)
    finished.trim(queue)
  end
end

-- Return the `failure` of a job that has died of a DeathCause.
function failed_jobs.build_death(death, exit_status)
  local cause = models.FailureCause.WORKER_LOST
  return { reason = constants.LOST_REASON, cause = cause, started = true, death = death, exit_status = exit_status }
end

-- Return whether a job's crashes have reached `max_deliveries` (0 for unlimited).
function failed_jobs.is_poison(job, max_deliveries)
  return max_deliveries > 0 and job.crashes >= max_deliveries
end

return failed_jobs
