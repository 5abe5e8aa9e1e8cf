-- Dead letters: jobs that the workers have given up on, kept with the reason in one stream for each queue.
local call = require('commands').call
local clock = require('clock')
local keys = require('keys')

local dead_letters = {}

-- Append a reserved message to its queue's dead letter stream. `cause` is a FailureCause of models.py. Unless that is
-- 'reported', the letter also waits for a slot to take Celery's failure path: see claim_failure.lua. The caller must
-- still release the reservation.
function dead_letters.add(reservation, message, reason, cause)
  local queue = reservation.queue
  local fields = { 'reason', reason, 'cause', cause, 'priority', reservation.priority, 'message', message }
  local entry_id = call('XADD', keys.dead(queue), '*', unpack(fields))
  if cause ~= 'reported' then
    call('ZADD', keys.unreported(queue), 0, entry_id)
  end
end

-- Return the fields of a dead letter by name, as strings, or nil if the id is malformed or the stream has no such
-- entry.
function dead_letters.get(queue, entry_id)
  local entry = entry_id:find('^%d+%-%d+$') and call('XRANGE', keys.dead(queue), entry_id, entry_id)[1]
  if not entry then
    return nil
  end
  local fields = {}
  for i = 1, #entry[2], 2 do
    fields[entry[2][i]] = entry[2][i + 1]
  end
  return fields
end

-- Return the key that counts how many processes have died while running a message, named by a hash of its bytes.
local function crashes_key(message)
  return keys.crashes(redis.sha1hex(message))
end

-- Count that a process died while running a message, and return the new count, which expires after a day.
function dead_letters.record_crash(message)
  local key = crashes_key(message)
  local crashes = call('INCR', key)
  call('PEXPIRE', key, clock.DAY_MS)
  return crashes
end

-- Return how many processes have died while running a message.
function dead_letters.get_crashes(message)
  return tonumber(call('GET', crashes_key(message))) or 0
end

-- Reset the crash count of a message.
function dead_letters.reset_crashes(message)
  call('DEL', crashes_key(message))
end

-- Return the dead letter reason for a poison job if `crashes` has reached `max_deliveries` (0 for unlimited), else nil.
function dead_letters.get_poison_reason(crashes, max_deliveries)
  if max_deliveries > 0 and crashes >= max_deliveries then
    return crashes .. ' processes died while they ran it'
  end
end

return dead_letters
