-- End the reservation of a job that has stopped at a checkpoint, and make the job the first of its tenant. The tenant
-- keeps the charge for the turn, so that the job for which this one yields goes next.
-- ARGV: prefix, delivery tag, the record's new `properties`, stats entry (see _stats.lua)
-- Returns: 1, or 0 if the reservation had ended
-- Safe to repeat: the second call finds no reservation.
local hooks = require('hooks')
local reservations = require('reservations')
local runs = require('runs')
local settlement = require('settlement')
local stats = require('stats')

local reservation = reservations.find(ARGV[2])
if not reservation then
  return 0
end
reservation.has_checkpoint = true
local job = reservations.get_job(reservation)
if job then
  job.properties = ARGV[3]
  job.crashes = nil -- The job has made progress since any crash.
  runs.add(job, models.RunOutcome.YIELDED)
  if not (settlement.hand_over(job) or settlement.suspend(reservation, job)) then
    local tenant = ids.parse_subqueue(reservation.subqueue)
    if reservation.ordered then -- Like a retry that is due, the job blocks its sequence until it is fetched.
      local limit_id = ids.retry_limit(reservation.queue, reservation.priority, tenant)
      reservation.subqueue = ids.throttled_subqueue(tenant, limit_id)
    elseif reservation.subqueue then
      reservation.subqueue = tenant
    end
    settlement.requeue_front(reservation, job, true)
  end
  hooks.notify('on_yielded', reservation)
end
stats.record(reservation.queue, ARGV[4])
settlement.release(reservation, true)
return 1
