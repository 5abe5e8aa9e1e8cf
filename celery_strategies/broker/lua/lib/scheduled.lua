-- The sorted set of messages that wait for their ETA. A member is '<delivery tag> <priority> <message>'; the tag keeps
-- identical messages apart.
local keys = require('keys')

local scheduled = {}

-- Add a reserved message, to be promoted at a Unix time in milliseconds.
function scheduled.add(reservation, message, due_ms)
  local entry = reservation.tag .. ' ' .. reservation.priority .. ' ' .. message
  redis.call('ZADD', keys.scheduled(reservation.queue), due_ms, entry)
end

-- Move up to `batch_size` messages that are due by `until_ms` to the back of Kombu's lists. Returns the number moved.
function scheduled.promote(queue, until_ms, batch_size)
  local key = keys.scheduled(queue)
  local entries = redis.call('ZRANGEBYSCORE', key, '-inf', until_ms, 'LIMIT', 0, batch_size)
  for _, entry in ipairs(entries) do
    local priority, message = entry:match('^%S+ (%d) (.*)$')
    redis.call('LPUSH', keys.kombu_list(queue, priority), message)
    redis.call('ZREM', key, entry)
  end
  return #entries
end

return scheduled
