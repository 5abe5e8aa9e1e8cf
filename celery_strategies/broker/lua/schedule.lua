-- End a reservation and hold its message back until its ETA. A retry in a FIFO group stays at the front of the group,
-- which is paused instead.
-- ARGV: prefix, delivery tag, delay (ms; relative, because the clocks of worker and server differ)
-- Returns: 1, or 0 if the reservation had ended
-- Safe to repeat: the second call finds no reservation.
local clock = require('clock')
local groups = require('groups')
local limits = require('limits')
local messages = require('messages')
local reservations = require('reservations')
local scheduled = require('scheduled')
local settlement = require('settlement')

local reservation, delay_ms = reservations.find(ARGV[2]), tonumber(ARGV[3])
if not reservation then
  return 0
end
local message = reservations.get_message(reservation)
if message then
  local group, options = groups.find(reservation)
  local is_group_retry = group and select(3, messages.read_headers(message, options))
  if is_group_retry then
    groups.pause_for_retry(group, delay_ms)
    settlement.requeue_front(reservation, message)
  else
    scheduled.add(reservation, message, clock.now_ms + delay_ms)
  end
end
settlement.release(reservation, false)
limits.finish()
return 1
