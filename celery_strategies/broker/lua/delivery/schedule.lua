-- End a reservation and hold its job back for some time. A job that keeps its position in an ordered sequence is
-- throttled by a paused limit of its own, and so blocks the jobs behind it. A job that waits for its ETA takes a batch
-- of the following ones with it, if they have an ETA too.
-- ARGV: prefix, delivery tag, due time (Unix ms on the worker's clock), delay until then (ms), placement
--   (Placement in `models`)
-- Returns: 1, or 0 if the reservation had ended
-- Safe to repeat: the second call finds no reservation.
local limit_rules = require('limit_rules')
local reservations = require('reservations')
local scheduled = require('scheduled')
local settlement = require('settlement')

local reservation = reservations.find(ARGV[2])
local due_ms = ARGV[3]
local delay_ms = ARGV[4]
local placement = ARGV[5]
if not reservation then
  return 0
end
local job = reservations.get_job(reservation)
local keeps_position = placement == models.Placement.KEEP_POSITION
local until_ms = math.ceil(clock.precise_ms + delay_ms)
if job and keeps_position then
  job.was_scheduled = true -- Other jobs get this when they come due, which keeps their records small until then.
end
if job and (settlement.hand_over(job) or keeps_position and settlement.suspend(reservation, job, until_ms)) then
  job = nil
end
if job and keeps_position and reservation.ordered then
  local limit_id = ids.retry_limit(reservation.queue, reservation.priority, (ids.parse_subqueue(reservation.subqueue)))
  limit_rules.pause(limit_id, until_ms)
  settlement.throttle(reservation, job, limit_id)
elseif job then
  job.for_kombu = placement == models.Placement.KOMBU_LIST or nil
  scheduled.add(job, due_ms)
end
-- Stock workers get their part of the jobs in Kombu's list.
if job and placement == models.Placement.FRONT and (reservation.subqueue or not require('stock').is_working()) then
  require('etas').schedule_following(reservation, due_ms - delay_ms)
end
settlement.release(reservation, false)
return 1
