-- The sorted set of messages that wait for their ETA. A member is '<time>:<delivery tag> <priority> <message>'. The
-- time orders equal ETAs, and the tag keeps identical messages apart. FOR_KOMBU follows the tag of a message that must
-- return to Kombu's list.
--
-- Scores are on the workers' clocks, which define an ETA in Celery. A step of the Redis clock does not affect them.
local budget = require('budget')
local call = require('commands').call
local clock = require('clock')
local keys = require('keys')

local scheduled = {}

local FOR_KOMBU = ':kombu'

-- Add a reserved message that is due at a Unix time in milliseconds. drain() passes `for_kombu` on. The caller must
-- still release the reservation.
function scheduled.add(reservation, message, due_ms, for_kombu)
  local id = clock.now_us .. ':' .. reservation.tag .. (for_kombu and FOR_KOMBU or '')
  local entry = id .. ' ' .. reservation.priority .. ' ' .. message
  call('ZADD', keys.scheduled(reservation.queue), due_ms, entry)
end

-- Remove up to `batch_size` messages that are due by `until_ms`, earliest first, passing each to `enqueue(priority,
-- message, for_kombu)`; the priority is a string. Returns the number removed, and the due time (ms) of the next
-- message: math.huge if there is none, nil if the batch or the byte budget ran out first.
function scheduled.drain(queue, until_ms, batch_size, enqueue)
  local key, count = keys.scheduled(queue), 0
  while count < batch_size and budget.has_remaining() do
    local entry, due_ms = unpack(call('ZRANGE', key, 0, 0, 'WITHSCORES'))
    if not entry then
      return count, math.huge
    end
    budget.spend(entry)
    if tonumber(due_ms) > until_ms then
      return count, tonumber(due_ms)
    end
    -- A malformed entry is enqueued as it is, and becomes a dead letter.
    local id, priority, start = entry:match('^(%S+) (%d) ()')
    enqueue(priority or '0', entry:sub(start or 1), id and id:sub(-#FOR_KOMBU) == FOR_KOMBU)
    call('ZREMRANGEBYRANK', key, 0, 0)
    count = count + 1
  end
  return count
end

return scheduled
