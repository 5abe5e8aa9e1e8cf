-- Tell a running job whether it is cancelled or revoked, and what other copies of it have done. If it is about to
-- publish its retry or its next steps, and no cancel prevents that, note it: a later cancel must then look for those.
-- ARGV: prefix, delivery tag, 1 if the job is about to publish, the id that its copies share (optional)
-- Returns: {a CancelReason in `models` or nil, 1 if the job's lease has ended, the marks of mark_copies.lua}
-- Safe to repeat: the call only overwrites state.
local reservations = require('reservations')

local marks = ARGV[4] ~= '' and call('SMEMBERS', keys.copies(ARGV[4])) or {}
local reservation = reservations.find(ARGV[2])
if not reservation then
  return { false, 1, marks }
end
if ARGV[3] == '1' and reservation.cancelled ~= models.CancelReason.CANCELLED then
  reservation.has_successor = true
  reservations.save(reservation)
end
local lease_expiry = tonumber(call('ZSCORE', keys.workers, (reservations.parse_tag(reservation.tag)))) or 0
local is_lost = reservation.detached or lease_expiry <= clock.now_ms
return { reservation.cancelled or false, is_lost and 1 or 0, marks }
