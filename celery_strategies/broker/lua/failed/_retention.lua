-- Count the memory that failed jobs take, and choose which one to drop. _failed_jobs.lua does the dropping.
--
-- A record is evictable if its job has run and Celery has recorded the failure. Any other is protected. Two kinds are
-- neither counted nor dropped, because they are work that waits: a record that no slot has yet claimed for Celery's
-- failure path, and one that has stopped an ordered sequence.
--   1. Each queue keeps a number of evictable records, for some time.
--   2. The evictable records of all queues share one budget. The queue that takes the most loses its oldest record, so
--      a storm of failures in one queue does not erase the few of another.
--   3. Protected records have a second budget of that size, which an operator can raise but not lower.
--   4. Records yield to waiting jobs. If Redis is nearly full, evictable records go until it no longer is. Protected
--      records go only after those, and only as far as they exceed the default budget.
--
-- A queue's state hash has the payload bytes of both kinds. For each kind, one sorted set has the estimated memory of
-- each queue, and under the member TOTAL their sum, negated so that it sorts first.
local call = require('commands').call
local clock = require('clock')
local keys = require('keys')
local memory = require('memory')

local retention = {}

local TOTAL = ''
-- The allocator rounds a size up by as much as a quarter. A record also has short fields and an index entry, and a
-- stream allocates 4 KB ahead.
local ROUNDING, BYTES_PER_RECORD, BYTES_PER_QUEUE = 1.25, 300, 5000

-- Return the estimated memory of a queue's records of one kind.
local function estimate(payload_bytes, count)
  return count > 0 and math.ceil(ROUNDING * payload_bytes) + count * BYTES_PER_RECORD + BYTES_PER_QUEUE or 0
end

-- Return the sum of one of the sorted sets.
local function get_total(key)
  return -(tonumber(call('ZSCORE', key, TOTAL)) or 0)
end

-- Return the queue that takes the most memory in one of the sorted sets, or nil.
local function get_largest(key)
  return call('ZREVRANGEBYSCORE', key, '+inf', '(0', 'LIMIT', 0, 1)[1]
end

-- Return the limits, which are read once in each call: max_jobs, max_age_ms, max_bytes, max_protected_bytes, and
-- `room`, the memory that all records may take before Redis is nearly full. get_failed_budget() in queries.py is the
-- twin of max_bytes.
local function get_limits()
  if this_call.retention then
    return this_call.retention
  end
  local jobs, bytes, age = unpack(call('HMGET', keys.retention, 'max_jobs', 'max_bytes', 'max_age'))
  local used, maxmemory = memory.read()
  local default_bytes, room = maxmemory and constants.MAX_FAILED_BYTES or constants.FALLBACK_FAILED_BYTES, math.huge
  if used and (maxmemory or 0) > 0 then
    local share = math.floor(constants.FAILED_SHARE * maxmemory)
    default_bytes = math.max(constants.MIN_FAILED_BYTES, math.min(default_bytes, share))
    local free = constants.NEARLY_FULL * maxmemory - used
    room =
      math.max(constants.MIN_FAILED_BYTES, free + get_total(keys.evictable_bytes) + get_total(keys.protected_bytes))
  end
  this_call.retention = {
    max_jobs = tonumber(jobs) or constants.RETENTION_MAX_JOBS,
    max_age_ms = 1000 * (tonumber(age) or constants.RETENTION_MAX_AGE),
    max_bytes = tonumber(bytes) or default_bytes,
    max_protected_bytes = math.max(default_bytes, math.min(tonumber(bytes) or 0, room)),
    room = room,
  }
  return this_call.retention
end

-- Add to the payload bytes in a field of a queue's state, and update the queue in that kind's sorted set.
local function update(queue, field, key, count, delta)
  local bytes = 0
  if count > 0 then
    bytes = estimate(math.max(0, call('HINCRBY', keys.state(queue), field, delta)), count)
  else
    call('HDEL', keys.state(queue), field)
  end
  local previous = tonumber(call('ZSCORE', key, queue)) or 0
  if bytes == previous then
    return
  end
  call('ZADD', key, bytes, queue, previous - bytes - get_total(key), TOTAL)
  if bytes == 0 then
    call('ZREM', key, queue)
    if not get_largest(key) then
      call('DEL', key)
    end
  end
end

-- Record a change of a queue's records, after it was made, by the payload bytes that each kind has gained. With zeros,
-- this only repairs the sorted sets, which may have been deleted from outside.
function retention.record(queue, evictable_delta, protected_delta)
  update(queue, 'evictable_bytes', keys.evictable_bytes, call('ZCARD', keys.evictable(queue)), evictable_delta)
  update(queue, 'protected_bytes', keys.protected_bytes, call('ZCARD', keys.protected(queue)), protected_delta)
end

-- Return whether a record is so large that it would push out all others of its kind, and then be dropped itself.
function retention.is_too_large(payload_bytes, is_protected)
  local max_evictable_bytes = math.min(get_limits().max_bytes, get_limits().room)
  return estimate(payload_bytes, 1) > (is_protected and get_limits().max_protected_bytes or max_evictable_bytes)
end

-- Return the id of a queue's oldest evictable record if the queue has too many, or that record is too old. Else nil.
function retention.find_outdated(queue)
  local key = keys.evictable(queue)
  local oldest, failed_at = unpack(call('ZRANGE', key, 0, 0, 'WITHSCORES'))
  if oldest and (call('ZCARD', key) > get_limits().max_jobs or clock.now_ms - failed_at > get_limits().max_age_ms) then
    return oldest
  end
end

-- Return the queue and the id of the next record to drop because of its memory, and whether it is protected. Else nil.
-- The id is empty if the queue's index was deleted from outside.
function retention.find_surplus()
  local evictable, protected = get_total(keys.evictable_bytes), get_total(keys.protected_bytes)
  if evictable + protected == 0 then
    return nil
  end
  local max_bytes, room = get_limits().max_bytes, get_limits().room
  local queue = evictable > math.min(max_bytes, room - protected) and get_largest(keys.evictable_bytes)
  if queue then
    return queue, call('ZRANGE', keys.evictable(queue), 0, 0)[1] or ''
  end
  queue = protected > get_limits().max_protected_bytes and get_largest(keys.protected_bytes)
  if queue then
    return queue, call('ZRANGE', keys.protected(queue), 0, 0)[1] or '', true
  end
end

-- Return some random queues that have evictable records.
function retention.sample_queues(count)
  local found = {}
  for _, queue in ipairs(call('ZRANDMEMBER', keys.evictable_bytes, count) or {}) do
    found[#found + 1] = queue ~= TOTAL and queue or nil
  end
  return found
end

return retention
