-- The sorted set of messages that wait for their ETA. A member is '<time>:<delivery tag> <priority> <message>'. The
-- time orders equal ETAs, and the tag keeps identical messages apart. FOR_KOMBU follows the tag of a message that must
-- return to Kombu's list.
--
-- A hash counts the members of each tenant. Between the tag and FOR_KOMBU, a member names its field there, as in
-- '#0a4d55a8d778e502', so it is subtracted from the same field even if the queue's options have changed.
--
-- Scores are on the workers' clocks, which define an ETA in Celery. A step of the Redis clock does not affect them.
local budget = require('budget')
local call = require('commands').call
local clock = require('clock')
local ids = require('ids')
local keys = require('keys')

local scheduled = {}

local FOR_KOMBU = ':kombu'

-- Return the field that counts a tenant's messages. A member's first word cannot have the name, which may have spaces.
local function count_field(tenant)
  return redis.sha1hex(tenant):sub(1, 16)
end

-- Add a reserved message that is due at a Unix time in milliseconds. drain() passes `for_kombu` on. The caller must
-- still release the reservation.
function scheduled.add(reservation, message, due_ms, for_kombu)
  local tenant = ids.parse_subqueue(reservation.subqueue)
  local field = tenant ~= ids.NO_TENANT and count_field(tenant)
  local id = clock.now_us .. ':' .. reservation.tag .. (field and '#' .. field or '') .. (for_kombu and FOR_KOMBU or '')
  local entry = id .. ' ' .. reservation.priority .. ' ' .. message
  if call('ZADD', keys.scheduled(reservation.queue), due_ms, entry) == 1 and field then
    call('HINCRBY', keys.scheduled_counts(reservation.queue), field, '1')
  end
end

-- Stop counting a member that has been removed. A count that is wrong, because members were deleted from outside,
-- lasts until the set is empty.
local function uncount(queue, entry)
  local key, field = keys.scheduled_counts(queue), entry:match('^%S*#(%x+)')
  if call('EXISTS', keys.scheduled(queue)) == 0 then
    call('DEL', key)
  elseif field and call('HINCRBY', key, field, '-1') <= 0 then
    call('HDEL', key, field)
  end
end

-- Remove a member, and return whether it was there.
function scheduled.remove(queue, entry)
  local is_removed = call('ZREM', keys.scheduled(queue), entry) == 1
  if is_removed then
    uncount(queue, entry)
  end
  return is_removed
end

-- Return the number of a tenant's messages.
function scheduled.count(queue, tenant)
  local count = tonumber(call('HGET', keys.scheduled_counts(queue), count_field(tenant))) or 0
  return math.min(count, call('ZCARD', keys.scheduled(queue)))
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
    -- A malformed entry is enqueued as it is, and is kept as failed.
    local id, priority, start = entry:match('^(%S+) (%d) ()')
    enqueue(priority or '0', entry:sub(start or 1), id and id:sub(-#FOR_KOMBU) == FOR_KOMBU)
    call('ZREMRANGEBYRANK', key, 0, 0)
    uncount(queue, entry)
    count = count + 1
  end
  return count
end

return scheduled
