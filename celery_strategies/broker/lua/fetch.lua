-- Acknowledge what a slot has done, and give it its next message.
-- KEYS: Kombu's lists of all queues that the slot reads, queue by queue, the most urgent priority first
-- ARGV: prefix, worker, slot, done (tag of the message that it has done, or ''), strategy, call (number of this call, which
--   never falls), early (1 = all its tasks are acknowledged as they start, so this call does it), then for each queue:
--   name, priorities ('0369')
-- Returns {tag, queue, message, term, limit (of its own, for which it has waited)}, or {} if nothing may run. The message is false
-- if somebody else has it.
-- Safe to repeat: a slot that does not name what it holds is given that again. A call that a broken connection delivers late
-- is refused (LATE), and so is one of a worker that does not beat (UNKNOWN).
-- include: common
local worker, slot, done, strategy, number, early = ARGV[2], ARGV[3], ARGV[4], ARGV[5], ARGV[6], ARGV[7] == '1'
local FIRST_QUEUE = 8

local me = worker_key(worker)
local held, last_call, alive, turn, left = unpack(call('HMGET', me, slot, slot .. ':call', 'alive', 'turn', 'left'))
if not alive then
  return redis.error_reply('UNKNOWN worker: it has to beat first')
elseif tonumber(number) < tonumber(last_call or 0) then
  return redis.error_reply('LATE call: this slot has called again since')
end
local function waited_for(reservation)
  return reservation.place and reservation.place:match('\n(.*)$') or false
end

local reservation = held and cjson.decode(held) or nil
if reservation and reservation.tag ~= done then
  call('HSET', me, slot .. ':call', number)
  return {reservation.tag, reservation.queue, message_of(reservation), reservation.term or false, waited_for(reservation)}
end

-- What only queues with tenants, limits, a lock or a pause need is defined only for them: that takes as long as a whole fetch
-- from a plain queue.
local special
local function need_special()
  if not special then
    -- include: tenants
    -- include: limits
    -- include: places
    special = {free = free, fetch = fetch_special, call_changed = call_changed, finish = finish}
  end
  return special
end

-- Even if nothing is done: if these keys cannot be written, the call must fail before a message leaves its queue.
call('HDEL', UNACKED, done)
call('ZREM', UNACKED_INDEX, done)
if reservation and (reservation.limits or reservation.term or reservation.timed) then
  call('HDEL', me, slot)
  need_special().free(reservation)
  special.call_changed()
end

-- The lists of queue i are KEYS[first[i]] to KEYS[first[i + 1] - 1].
local queues, first = {}, {1}
for i = FIRST_QUEUE, #ARGV, 2 do
  queues[#queues + 1] = ARGV[i]
  first[#first + 1] = first[#first] + #ARGV[i + 1]
end
local options = #queues > 0 and call('HMGET', QUEUES, unpack(queues)) or {}

-- A queue that a worker of higher consumer priority reads is left to it, but for a look now and then: see beat.lua.
local looks = false
local function is_left(queue)
  if not left or not left:find('\n' .. queue .. '\n', 1, true) then
    return false
  end
  looks = looks or now >= tonumber(call('HGET', me, 'next_look') or 0)
  return not looks
end

-- Fetch from queue i, its most urgent priority first. Nil if nothing in it may run.
local function fetch_from(i)
  local priorities = ARGV[FIRST_QUEUE - 1 + 2 * i]
  if is_left(queues[i]) then
    return nil
  elseif options[i] then
    local lists = {unpack(KEYS, first[i], first[i + 1] - 1)}
    return need_special().fetch(worker, queues[i], priorities, lists, cjson.decode(options[i]))
  end
  for k = 1, #priorities do
    local raw = call('RPOP', KEYS[first[i] + k - 1])
    if raw then
      return raw, {priority = priorities:sub(k, k)}
    end
  end
end

-- The queue to try next, by strategy; nil if there is none left. Another one is tried only if nothing in the last may run.
local lengths = {}
if strategy == 'max_len' or strategy == 'min_len' then
  for i, queue in ipairs(queues) do
    lengths[i] = options[i] and tonumber(call('HGET', key_of(queue, 'state'), 'size') or 0) or 0
    for k = first[i], first[i + 1] - 1 do
      lengths[i] = lengths[i] + call('LLEN', KEYS[k])
    end
  end
end

local function choose(try)
  if strategy == 'priority' then
    return try
  elseif strategy == 'round_robin' then
    return (tonumber(turn or 0) + try - 1) % #queues + 1
  end
  local best, sign = nil, strategy == 'max_len' and 1 or -1
  for i = 1, #queues do
    if lengths[i] > 0 and (not best or sign * lengths[i] > sign * lengths[best]) then
      best = i
    end
  end
  lengths[best or 0] = 0
  return best
end

local raw, new
for try = 1, #queues do
  local i = choose(try)
  if not i then
    break
  end
  raw, new = fetch_from(i)
  if raw then
    new.queue, new.tag, new.early = queues[i], worker .. ':' .. slot .. ':' .. ticket, early or nil
    turn = i
    break
  end
end

if raw then
  call('HSET', UNACKED, new.tag, '[' .. raw .. record_end(new.queue))
  if not early then
    call('ZADD', UNACKED_INDEX, time[1], new.tag) -- Whole seconds: Redis takes longer for fractions than for all else here.
  end
  call('HSET', me, slot, cjson.encode(new), slot .. ':call', number, 'turn', turn)
  if new.term then
    -- For 2 s from now nobody else gets the lock.
    call('HSET', key_of(new.queue, 'state'), 'busy', new.tag, 'lock', worker, 'term', new.term, 'renewed', now)
  end
else
  call('HDEL', me, slot)
  call('HSET', me, slot .. ':call', number)
end
if looks then
  call('HSET', me, 'next_look', now + 3 * left:match('^[^\n]*'))
end
if special then
  special.finish()
end
return raw and {new.tag, new.queue, raw, new.term or false, waited_for(new)} or {}
