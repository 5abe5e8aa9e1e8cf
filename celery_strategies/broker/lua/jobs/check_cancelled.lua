-- Tell a running job whether it is cancelled. If it is not, and is about to publish its retry or its next steps, note
-- that: a later cancel must then look for those.
-- ARGV: prefix, delivery tag, 1 if the job is about to publish
-- Returns: 1 if the job is cancelled, else nil
-- Safe to repeat: the call only overwrites state.
local reservations = require('reservations')

local reservation = reservations.find(ARGV[2])
if reservation and reservation.cancelled then
  return 1
elseif reservation and ARGV[3] == '1' then
  reservation.has_successor = true
  reservations.save(reservation)
end
