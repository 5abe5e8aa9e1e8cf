-- A queue's history: its newest succeeded, cancelled and expired jobs, without their bodies. One sorted set has them
-- all, so they share one limit and one budget. Cancelled and expired jobs are also in a set of their own.
--
-- The settings are JSON, as in the field `history` of a worker's hash. That field is empty if nothing is kept.
--   max_jobs        for each queue
--   private_tasks   those whose arguments are left out
--   worker          the name of the worker, if these are a worker's settings
--   tenant_header   for a queue that is excluded from fair share, or has no options yet
local finished = require('finished')
local jobs = require('jobs')
local messages = require('messages')
local queues = require('queues')
local retention = require('retention')
local runs = require('runs')
local holdings = require('holdings')

local history = {}

-- A growing history is checked against its budget once in this many jobs, because that takes as long as a whole fetch.
-- The periodic maintenance checks it too.
local CHECK_INTERVAL = 16

-- Return whether a message's arguments must not be kept.
local function is_private(headers, settings)
  for _, task in ipairs(settings.private_tasks) do
    -- Celery's own tasks, such as `starmap`, have signatures of other tasks in their arguments.
    local arguments = tostring(headers.argsrepr) .. tostring(headers.kwargsrepr)
    if task == headers.task or arguments:find(task, 1, true) then
      return true
    end
  end
  return false
end

-- Delete one of the `count` jobs of a queue's history, and return its size. The caller must update the retention's sum.
local function drop_one(queue, count)
  local _, member = retention.choose({ queue }, 'history', 'jobs', count)
  call('ZREM', keys.history(queue), member)
  local job = jobs.get_filed(member)
  if not job then
    return 0 -- Keys were changed from outside.
  end
  holdings.remove(job)
  jobs.unfile(job)
  jobs.delete(job.ref)
  return job.size
end

-- Add a job that has no place to the history, in a RecordState. `settings` are decoded.
local function add(job, state, settings, ended_at_ms)
  local queue = job.queue
  local envelope = messages.decode(jobs.get_message(job))
  local names = { 'task', 'root_id', 'parent_id', 'group', 'retries', 'eta', 'expires' }
  if not is_private(envelope.headers, settings) then
    names[#names + 1] = 'argsrepr'
    names[#names + 1] = 'kwargsrepr'
    names[#names + 1] = 'shadow' -- A task may build it from the arguments.
  end
  if job.tenant_unread or not job.subqueue then
    job.tenant_unread = true
    local options = state ~= models.RecordState.SUCCEEDED and queues.get_options(queue) or {}
    names[#names + 1] = options.tenant_header or settings.tenant_header
  end
  job.size = finished.strip(job, envelope, names)
  job.kind = 'history'
  job.cancelled = nil
  job.cancelled_at = nil
  jobs.file(job, state, ended_at_ms)
  holdings.add(job)
  if state ~= models.RecordState.SUCCEEDED then
    call('ZADD', keys.history(queue), '0', job.member)
  end
  local count = call('ZCARD', keys.history(queue))
  local is_full = count > settings.max_jobs
  retention.add_bytes(queue, 'history', job.size - (is_full and drop_one(queue, count) or 0))
  if count > settings.max_jobs + 1 or not is_full and count % CHECK_INTERVAL == 1 then
    retention.record(queue, 'history', 0)
    finished.trim(queue, settings.max_jobs)
  end
end

-- Keep a job that has ended in a slot. `job` and `state` are the results of reservations.end_job().
function history.add_reserved(job, state, encoded_settings, stats_entry, started)
  local settings = cjson.decode(encoded_settings)
  if state == models.RecordState.SUCCEEDED then
    runs.set_run_time(job, stats_entry)
  elseif started then
    runs.add(job, models.RunOutcome.CANCELLED)
  end
  job.worker = started and settings.worker or nil
  add(job, state, settings, clock.precise_ms)
end

-- Keep or delete a cancelled job that Celery has been told of. If a worker of the queue keeps a history, its size
-- applies, and otherwise the caller's. A task is private if it is so for either, because their releases may differ.
function history.add_reported(job, encoded_settings)
  local settings = encoded_settings ~= '' and cjson.decode(encoded_settings) or { max_jobs = 0, private_tasks = {} }
  local consumer = call('ZRANGE', keys.consumers(job.queue), '-1', '-1')[1]
  local encoded_by_worker = consumer and call('HGET', keys.worker(consumer), 'history') or ''
  if encoded_by_worker ~= '' then
    local of_worker = cjson.decode(encoded_by_worker)
    settings.max_jobs = of_worker.max_jobs
    for _, task in ipairs(of_worker.private_tasks) do
      table.insert(settings.private_tasks, task)
    end
  end
  if settings.max_jobs == 0 or ids.parse_broadcast_queue(job.queue) then
    return jobs.delete(job.ref)
  end
  add(job, models.RecordState.CANCELLED, settings, job.cancelled_at / 1000)
  if not consumer then
    queues.enable_subqueues(job.queue) -- Commands list the queues that have options.
  end
end

return history
