-- Track for how long a job has been fetched only by workers that do not know its task.
-- ARGV: prefix, delivery tag, task name (as a JSON string), grace period (ms)
-- Returns: the milliseconds waited so far, or nil if the grace period is over and no worker of the queue knows the task
-- Safe to repeat: the call only records the time.
local jobs = require('jobs')
local reservations = require('reservations')

local reservation = reservations.find(ARGV[2])
local quoted_name = ARGV[3]
local grace_ms = tonumber(ARGV[4])
-- How many of the queue's workers are asked.
local MAX_SAMPLED_WORKERS = 200

local job = reservation and reservations.get_job(reservation)
if not job then
  return 0
end

-- Return whether any of up to MAX_SAMPLED_WORKERS random consumers of the queue has the task. Each has a JSON array of
-- names. It is searched as text, because decoding so many would block Redis for milliseconds for each job.
local function is_known_to_any_worker()
  for _, worker_id in ipairs(call('ZRANDMEMBER', keys.consumers(job.queue), MAX_SAMPLED_WORKERS) or {}) do
    if (call('HGET', keys.worker(worker_id), 'tasks') or ''):find(quoted_name, 1, true) then
      return true
    end
  end
  return false
end

job.unknown_since = math.min(job.unknown_since or clock.now_ms, clock.now_ms)
if clock.now_ms - job.unknown_since >= grace_ms then
  if not is_known_to_any_worker() then
    return nil
  end
  job.unknown_since = clock.now_ms
end
jobs.save(job)
return clock.now_ms - job.unknown_since
