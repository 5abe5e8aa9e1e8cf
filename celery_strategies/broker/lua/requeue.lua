-- End a reservation and return its message to the queue. A job that has not started, or whose order matters, goes to
-- the front. Any other job goes to the back, so that a job which always fails cannot block the queue.
-- ARGV: prefix, delivery tag, reason ('not_started', 'rejected' or 'crashed'), max deliveries (0 for unlimited)
-- Returns: 1; {queue, reason} if the job crashed too often and became a dead letter; 0 if the reservation had ended
-- Safe to repeat: the second call finds no reservation.
local dead_letters = require('dead_letters')
local groups = require('groups')
local keys = require('keys')
local limits = require('limits')
local messages = require('messages')
local reservations = require('reservations')
local settlement = require('settlement')

local reservation, reason, max_deliveries = reservations.find(ARGV[2]), ARGV[3], tonumber(ARGV[4])
if not reservation then
  return 0
end
local message, started = reservations.get_message(reservation), reason ~= 'not_started'
local failure
if message then
  message = started and messages.mark_redelivered(message) or message
  failure = reason == 'crashed' and dead_letters.record_crash(message, max_deliveries)
  if failure then
    dead_letters.add(reservation, message, failure)
  elseif not started or reservation.fencing_token or groups.find(reservation) then
    settlement.requeue_front(reservation, message)
  else
    redis.call('LPUSH', keys.kombu_list(reservation.queue, reservation.priority), message)
  end
end
settlement.release(reservation, started)
limits.finish()
return failure and { reservation.queue, failure } or 1
