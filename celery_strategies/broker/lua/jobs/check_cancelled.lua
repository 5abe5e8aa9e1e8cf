-- Tell a running job whether it is cancelled or revoked. If it is about to publish its retry or its next steps, and
-- no cancel prevents that, note it: a later cancel must then look for those.
-- ARGV: prefix, delivery tag, 1 if the job is about to publish
-- Returns: a CancelReason in `models`, or nil
-- Safe to repeat: the call only overwrites state.
local reservations = require('reservations')

local reservation = reservations.find(ARGV[2])
if not reservation then
  return nil
end
if ARGV[3] == '1' and reservation.cancelled ~= models.CancelReason.CANCELLED then
  reservation.has_successor = true
  reservations.save(reservation)
end
return reservation.cancelled
