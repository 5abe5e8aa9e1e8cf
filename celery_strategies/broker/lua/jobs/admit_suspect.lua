-- Decide whether a redelivered job may start on its worker now. A job that was running when a process died is a
-- suspect. After `max deliveries` deaths it is isolated: its worker runs no other suspect beside it, so that one more
-- death proves its guilt.
-- ARGV: prefix, delivery tag, max deliveries
-- Returns: 1 if the job may start; 0 if it must be postponed, or the reservation had ended
-- Safe to repeat: a job that was admitted is admitted again.
local reservations = require('reservations')

local reservation = reservations.find(ARGV[2])
local max_deliveries = tonumber(ARGV[3])
if not reservation then
  return 0
end
local crashes = (reservations.get_job(reservation) or {}).crashes
if not crashes or reservation.suspect then
  return 1
end
local worker_id = reservations.parse_tag(reservation.tag)
local isolated_tag = call('HGET', keys.worker(worker_id), 'isolated_tag')
if isolated_tag and reservations.find(isolated_tag) then
  return 0
end
if crashes >= max_deliveries then
  for _, other in ipairs(reservations.list(worker_id)) do
    if other.suspect then
      return 0
    end
  end
  reservation.isolated = true
  call('HSET', keys.worker(worker_id), 'isolated_tag', reservation.tag)
end
reservation.suspect = true
reservations.save(reservation)
return 1
