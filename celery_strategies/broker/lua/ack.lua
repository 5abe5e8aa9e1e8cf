-- End a reservation and delete its message, without fetching another.
-- ARGV: prefix, delivery tag, retried (1 if the task has published a retry, for which its group must wait)
-- Returns: 1, or 0 if the reservation had ended
-- Safe to repeat: the second call finds no reservation.
local groups = require('groups')
local limits = require('limits')
local reservations = require('reservations')
local settlement = require('settlement')

local reservation, retried = reservations.find(ARGV[2]), ARGV[3] == '1'
if not reservation then
  return 0
end
local group = retried and groups.find(reservation)
if group then
  groups.pause_for_retry(group, groups.RETRY_ARRIVAL_TIMEOUT_MS)
end
settlement.release(reservation, true)
limits.finish()
return 1
