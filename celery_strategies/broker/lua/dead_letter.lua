-- End a reservation and keep its message as a dead letter.
-- ARGV: prefix, delivery tag, reason, cause (FailureCause in `models`), started (0 or 1), then optionally: name of
--   the exception, traceback, stats entry (see stats.py)
-- Returns: {queue, reason}; 1 if a stock worker has restored the message; 0 if the reservation had ended
-- Safe to repeat: the second call finds no reservation.
local dead_letters = require('dead_letters')
local limits = require('limits')
local reservations = require('reservations')
local settlement = require('settlement')

local reservation, reason, started = reservations.find(ARGV[2]), ARGV[3], ARGV[5] == '1'
if not reservation then
  return 0
end
local message = reservations.get_message(reservation)
if message then
  dead_letters.add(reservation, message, {
    reason = reason,
    cause = ARGV[4],
    started = started,
    error = ARGV[6],
    traceback = ARGV[7],
    stats_entry = ARGV[8],
  })
end
settlement.release(reservation, started)
limits.finish()
return message and { reservation.queue, reason } or 1
