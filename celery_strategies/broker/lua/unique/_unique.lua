-- The keys of unique and debounced jobs.
--
-- The message of such a job ends with a trailer: its key, a token, and its mode (see UniqueTrailer in `models`). The
-- key's hash names the one message that holds it, by its token. So only that message's end frees the key. Fields:
--   token, id, queue   the message, its task id and its queue
--   list, listed_at    set while the message is in this list of Kombu's, from which a stock worker may take it unseen
--   expires_at         when a worker would discard the job (ms)
--   awaits_result      set if the running job's id had no result when it started; see await_result.lua
--   calls              how many later calls the job stands for
--   due_at, deadline   when a debounced job may start, and the latest such time (ms on the producers' clocks)
--   pending            the message of a debounced job's latest call, until it replaces the queued one
-- A queue's `unique_keys` lists its keys by their expiry, or as RESERVED while a slot holds the job. A hash with a
-- pending message has no expiry in Redis, so that it cannot be evicted. maintain_queues.lua deletes it instead.
local call = require('commands').call
local clock = require('clock')
local generations = require_lazily('generations')
local keys = require('keys')

local unique = {}

-- Only a safeguard, against keys that were deleted from outside. Counts from the job's ETA, or its last move.
local TTL_MS = 7 * clock.DAY_MS
local RESERVED = 'inf'
local MAX_TRAILER_BYTES = 120

-- Return the trailer of a message, or nil. Any other Kombu message ends with two braces, which is quick to see.
function unique.get_trailer(message)
  if message:byte(-2) ~= constants.TRAILER_BYTE then
    return nil
  end
  return message:sub(-MAX_TRAILER_BYTES):match('"' .. constants.TRAILER_FIELD .. '": ?"(%x+ %x+ %a+)"}$')
end

-- Return the key of a trailer and the name of its hash, if the trailer's message holds the key. Else return nil.
function unique.find(trailer)
  local key, token = (trailer or ''):match('^(%x+) (%x+)')
  if key and call('HGET', keys.unique(key), 'token') == token then
    return key, keys.unique(key)
  end
end

-- Return whether a slot holds the job of a key.
function unique.is_reserved(key, queue)
  return call('ZSCORE', keys.unique_keys(queue), key) == RESERVED
end

-- Delete a key, whichever message holds it.
function unique.delete(key)
  local queue = call('HGET', keys.unique(key), 'queue')
  if queue then
    call('ZREM', keys.unique_keys(queue), key)
  end
  call('DEL', keys.unique(key))
end

-- Delete a key whose message is being deleted.
function unique.discard(key)
  generations.remove_job(key, call('HGET', keys.unique(key), 'token') or '')
  unique.delete(key)
end

-- Note that the message of a trailer can never start again. The trailer may be nil.
function unique.on_deleted(trailer)
  local key, token = (trailer or ''):match('^(%x+) (%x+) debounce$')
  if key then
    generations.remove_job(key, token)
  end
end

-- Free the key of a trailer, if its message holds it. The trailer may be nil.
function unique.release(trailer)
  local key = unique.find(trailer)
  if key then
    unique.delete(key)
  end
end

-- Free a key whose message is left to stock workers. They cannot replace a debounced message that is in Kombu's list
-- already, so a later call follows it as a message of its own.
function unique.hand_over(key)
  local list, pending = unpack(call('HMGET', keys.unique(key), 'list', 'pending'))
  if list and pending then
    call('LPUSH', list, pending)
  end
  unique.delete(key)
end

-- Record that the job of a key waits in a queue, and restart the key's time to live, which begins after `delay_ms`.
function unique.set_queued(key, queue, delay_ms)
  local hash, ttl_ms = keys.unique(key), TTL_MS + math.ceil(delay_ms or 0)
  local previous, due_at = unpack(call('HMGET', hash, 'queue', 'due_at'))
  if previous and previous ~= queue then
    call('ZREM', keys.unique_keys(previous), key)
  end
  ttl_ms = math.max(ttl_ms, call('PTTL', hash), math.ceil(tonumber(due_at) or 0) - clock.now_ms + clock.DAY_MS)
  call('HSET', hash, 'queue', queue)
  if call('HEXISTS', hash, 'pending') == 0 then
    call('PEXPIRE', hash, ttl_ms)
  end
  call('ZADD', keys.unique_keys(queue), clock.now_ms + ttl_ms, key)
end

-- Remove and return the pending message of a key's hash, or false.
function unique.take_pending(hash)
  local pending = call('HGET', hash, 'pending')
  call('HDEL', hash, 'pending')
  return pending
end

-- Note that a message is about to enter one of Kombu's lists. Returns the message to push, which is the latest.
function unique.on_listed(message, queue, list)
  local key, hash = unique.find(unique.get_trailer(message))
  if not key then
    return message
  end
  call('HSET', hash, 'list', list, 'listed_at', clock.now_ms)
  unique.set_queued(key, queue)
  return unique.take_pending(hash) or message
end

-- Note that a message has left Kombu's list for a subqueue, where only these scripts can take it.
function unique.on_classified(message)
  local key, hash = unique.find(unique.get_trailer(message))
  if key then
    call('HDEL', hash, 'list')
  end
end

-- Note that a slot reserves a message, and add its trailer to the reservation. Returns the latest message.
function unique.on_reserved(reservation, message)
  local trailer = unique.get_trailer(message)
  local key, hash = unique.find(trailer)
  -- The retry of a debounced job holds no key, but its end must be noted.
  if key or trailer and trailer:find(' debounce$') then
    reservation.unique = trailer
  end
  if not key then
    return message
  end
  call('HDEL', hash, 'list', 'awaits_result')
  unique.set_queued(key, reservation.queue)
  call('ZADD', keys.unique_keys(reservation.queue), RESERVED, key)
  return unique.take_pending(hash) or message
end

-- Note that a reservation is about to end, and that its job waits again unless unique.finish() has been called.
function unique.on_settled(reservation)
  local key = unique.find(reservation.unique)
  if key and redis.call('HEXISTS', keys.unacked, reservation.tag) == 0 then
    unique.delete(key) -- A stock worker has restored the message, so its place is unknown.
  elseif key then
    unique.set_queued(key, reservation.queue)
  end
end

-- Let a job that is unique until its start take its key again, because it will start over. A job that may resume or
-- expire cannot stand for a later call.
function unique.retake(reservation, message)
  local key, token = (unique.get_trailer(message) or ''):match('^(%x+) (%x+) start$')
  local _, quote = message:find('"' .. constants.CHECKPOINT_PROPERTY .. '": {"state": "', 1, true)
  local has_state = quote and message:sub(quote + 1, quote + 1) ~= '"'
  if key and not has_state and call('EXISTS', keys.unique(key)) == 0 then
    local messages = require('messages')
    if type(messages.get_headers(message).expires) ~= 'string' then
      call('HSET', keys.unique(key), 'token', token, 'id', messages.read_id(message) or '')
      unique.set_queued(key, reservation.queue)
    end
  end
end

-- Note that a reserved job waits again after a yield. It has started, so it can no longer expire.
function unique.on_yielded(reservation)
  local key, hash = unique.find(reservation.unique)
  if key then
    call('HDEL', hash, 'expires_at')
  end
end

-- Free the key of a reserved job that has ended. If the job was called again since its fetch and has not started, as
-- when it is kept as failed, that call is scheduled in its place. A message that `is_kept` may be retried later.
function unique.finish(reservation, is_kept)
  local key, hash = unique.find(reservation.unique)
  local pending = key and unique.take_pending(hash)
  if pending then
    require('scheduled').add(reservation, pending, call('HGET', hash, 'due_at'))
    unique.set_queued(key, reservation.queue)
    return
  elseif key then
    unique.delete(key)
  end
  if not is_kept then
    unique.on_deleted(reservation.unique)
  end
end

-- Pass up to `batch_size` keys of a queue's jobs that no slot holds to `release`, such as unique.discard. With
-- `until_ms`, only those that expire by then. Returns how many there were.
function unique.release_queued(queue, batch_size, release, until_ms)
  local index = keys.unique_keys(queue)
  local found = call('ZRANGEBYSCORE', index, '-inf', until_ms or '(' .. RESERVED, 'LIMIT', 0, batch_size)
  for _, key in ipairs(found) do
    call('ZREM', index, key)
    -- The key may have expired, and belong to a job of another queue by now.
    if call('HGET', keys.unique(key), 'queue') == queue then
      release(key)
    end
  end
  return #found
end

return unique
