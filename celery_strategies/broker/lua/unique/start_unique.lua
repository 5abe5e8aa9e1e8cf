-- Free the key of a reserved job that is about to start. A debounced job that was called again may have to wait.
-- ARGV: prefix, delivery tag, the worker's time (Unix ms)
-- Returns: 1 if the job may start; 0 if the reservation has ended
-- Safe to repeat: the second call finds the key free, or no reservation.
local call = require('commands').call
local limits = require('limits')
local reservations = require('reservations')
local scheduled = require('scheduled')
local settlement = require('settlement')
local unique = require('unique')

local reservation, now_ms = reservations.find(ARGV[2]), tonumber(ARGV[3])
if not reservation then
  return 0
end
local key, hash = unique.find(reservation.unique)
if not key then
  return 1
end
local pending, due_at = unique.take_pending(hash), tonumber(call('HGET', hash, 'due_at')) or 0
if due_at > now_ms then
  local message = pending or reservations.get_message(reservation)
  if message then
    scheduled.add(reservation, message, due_at)
  end
elseif pending then
  -- The maximum wait has passed. Further calls must not keep replacing the message before it can start.
  unique.delete(key)
  settlement.requeue_front(reservation, pending)
else
  unique.delete(key)
  return 1
end
settlement.release(reservation, false)
limits.finish()
return 0
