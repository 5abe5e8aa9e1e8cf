-- Dead letters: messages that no worker can run, kept with the reason in one stream for each queue.
local clock = require('clock')
local keys = require('keys')

local dead_letters = {}

-- Append a reserved message to its queue's dead letter stream.
function dead_letters.add(reservation, message, reason)
  local stream = keys.dead(reservation.queue)
  redis.call('XADD', stream, '*', 'reason', reason, 'priority', reservation.priority, 'message', message)
end

-- Count that a process died while running a message; the count expires after a day. Returns a dead letter reason once
-- the count reaches `max_deliveries` (0 for unlimited), else nil.
function dead_letters.record_crash(message, max_deliveries)
  local key = keys.crashes(redis.sha1hex(message))
  local crashes = redis.call('INCR', key)
  redis.call('PEXPIRE', key, clock.DAY_MS)
  if max_deliveries > 0 and crashes >= max_deliveries then
    return max_deliveries .. ' processes died while they ran it'
  end
end

-- Reset the crash count of a message.
function dead_letters.reset_crashes(message)
  redis.call('DEL', keys.crashes(redis.sha1hex(message)))
end

return dead_letters
