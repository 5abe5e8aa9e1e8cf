-- End a reservation and return its message to the front of the queue. A job that was rejected, or that keeps crashing,
-- must not block the queue: it costs its tenant a turn and, unless its order matters, goes to the back.
-- ARGV: prefix, delivery tag, reason (RequeueReason in `models`), max deliveries (0 for unlimited)
-- Returns: 1; {queue, reason} if the job was kept as failed instead; 0 if the reservation had ended
-- Safe to repeat: the second call finds no reservation.
local failed_jobs = require('failed_jobs')
local limits = require('limits')
local messages = require('messages')
local reservations = require('reservations')
local settlement = require('settlement')
local subqueues = require('subqueues')

local reservation, reason, max_deliveries = reservations.find(ARGV[2]), ARGV[3], tonumber(ARGV[4])
local MAX_CRASHES_AT_FRONT = 5
if not reservation then
  return 0
end
local message, started = reservations.get_message(reservation), reason ~= models.RequeueReason.NOT_STARTED
local failure
if message then
  message = started and messages.mark_redelivered(message) or message
  local has_failed = reason == models.RequeueReason.FAILED
  local crashes = (has_failed or reason == models.RequeueReason.CRASHED) and failed_jobs.record_crash(message) or 0
  failure = failed_jobs.get_poison_reason(crashes, max_deliveries)
  if started and reservations.is_acked(reservation.tag) then
    failure = 'worker lost: the job was interrupted after it had started and was acked'
  end
  local may_recur = has_failed or reason == models.RequeueReason.REJECTED or crashes > MAX_CRASHES_AT_FRONT
  if failure then
    local details = { reason = failure, cause = models.FailureCause.WORKER_LOST, started = true }
    failed_jobs.add(reservation, message, details)
  elseif may_recur and not reservation.ordered then
    subqueues.push_to_kombu(reservation.queue, reservation.priority, message)
  else
    settlement.requeue_front(reservation, message, may_recur)
  end
end
settlement.release(reservation, started)
limits.finish()
return failure and { reservation.queue, failure } or 1
