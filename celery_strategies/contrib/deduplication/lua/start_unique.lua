-- Free the key of a reserved job that is about to start. A debounced job that was called again may have to wait, and
-- one that a later job of its key has overtaken must not start.
-- ARGV: prefix, delivery tag, the worker's time (Unix ms)
-- Returns: 1 if the job may start; 0 if the reservation has ended; or the task id of the job that supersedes this one
-- Safe to repeat: the second call finds the key free, or no reservation.
local generations = require('generations')
local jobs = require('jobs')
local reservations = require('reservations')
local settlement = require('settlement')
local unique = require('unique')

local reservation = reservations.find(ARGV[2])
local now_ms = tonumber(ARGV[3])
local job = reservation and reservations.get_job(reservation)
if not job then
  return reservation and 1 or 0
end
local key, hash = unique.find(job.unique)
local is_replaced = unique.merge_pending(job)
if key and (tonumber(call('HGET', hash, 'due_at')) or 0) > now_ms then
  if not settlement.hand_over(job) then
    unique.reschedule(job)
  end
elseif is_replaced then
  -- The maximum wait has passed. Further calls must not keep replacing the message before it can start.
  unique.delete(key)
  settlement.requeue_front(reservation, job)
else
  unique.release(job.unique)
  local own_key, token, mode = unique.parse(job.unique)
  local later_id = mode == 'debounce' and generations.start(own_key, token, jobs.get_id(job))
  return later_id or 1
end
settlement.release(reservation, false)
return 0
