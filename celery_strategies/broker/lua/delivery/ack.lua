-- End a reservation and delete its job, without fetching another.
-- ARGV: prefix, delivery tag, started (0 for a job that was discarded as revoked or expired, which is refunded),
--   stats entry (optional; see _stats.lua)
-- Returns: 1, or 0 if the reservation had ended
-- Safe to repeat: the second call finds no reservation.
local reservations = require('reservations')
local settlement = require('settlement')
local stats = require('stats')

local reservation = reservations.find(ARGV[2])
if not reservation then
  return 0
end
local keep_succeeded = call('HGET', keys.worker((reservations.parse_tag(reservation.tag))), 'keep_succeeded')
local success = reservations.end_job(reservation, ARGV[4], keep_succeeded)
if success then
  require('finished').add_success(success)
end
settlement.release(reservation, ARGV[3] == '1')
stats.record(reservation.queue, ARGV[4], reservation.subqueue)
return 1
