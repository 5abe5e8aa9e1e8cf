-- A reservation records the one message that a slot holds. It is a JSON object in the worker's hash, under the slot's
-- index:
--   tag, queue, priority
--   subqueue       where the message waited; absent if it came straight from Kombu's list
--   limits         ids of the limits that count the job as running
--   admitted       true once the job has acquired its task limits
--   limit_expiry   for limits with a duration: the time (ms) at which the job stops counting
--   costs          for limits with a cost: the units that the start has used up
--   unique         the trailer of a message that holds a unique key
--   share_by_time  true if the tenant is charged for the job's run time
--   fencing_token  set if the queue has a single active consumer
--   due            true if the message came from its subqueue's list of due jobs
--   out_of_turn    true if the job started out of turn; see fair_share.take_turn()
--   stride, weight the virtual time that the fetch charged the tenant, and the tenant's weight header
--   ordered        true if the job is the first of an ordered sequence
--   detached       true if the job had started when its worker lost the lease; see unregister.lua
--   checkpoint     the number of the last call that has saved a checkpoint
--   has_state      true if the job would resume, and not start over; see _permits.lua
--   charged_at     when the job has last used a turn to keep its slot (ms); see _preemption.lua
--   suspect, isolated   see admit_suspect.lua
--   digest         of a suspect's message, which names its crash count
-- The message itself is in Kombu's `unacked` hash, in Kombu's format, so that stock workers can restore it.
local clock = require('clock')
local commands = require('commands')
local keys = require('keys')

local call = commands.call

local reservations = {}

-- Return a new delivery tag for a slot.
function reservations.build_tag(worker_id, slot)
  return worker_id .. ':' .. slot .. ':' .. clock.now_us
end

-- Return a delivery tag's worker id, slot (a string) and fetch time (a number of microseconds); nils if it is
-- malformed.
function reservations.parse_tag(tag)
  local worker_id, slot, fetched_at_us = tag:match('^(.*):(%d+):(%d+)$')
  return worker_id, slot, tonumber(fetched_at_us)
end

-- Return the reservation with this delivery tag, or nil if it has ended.
function reservations.find(tag)
  local worker_id, slot = reservations.parse_tag(tag)
  local key = worker_id and keys.worker(worker_id)
  local reservation = key and commands.decode(call('HGET', key, slot), key)
  return reservation and reservation.tag == tag and reservation or nil
end

-- Return all reservations of a worker, in no particular order.
function reservations.list(worker_id)
  return reservations.decode_all(worker_id, call('HGETALL', keys.worker(worker_id)))
end

-- Return the fields of a worker's hash for its first slots. Redis takes strings faster than numbers.
local function list_first_slots()
  local slots = {}
  for index = 1, constants.SPREAD_SLOTS do
    slots[index] = '' .. index - 1
  end
  return slots
end

local FIRST_SLOTS = list_first_slots()

-- Return the reservations of a worker's first slots, except one, as a single text. Decoding them would take too long.
function reservations.read_first(worker_id, except)
  local texts = call('HMGET', keys.worker(worker_id), unpack(FIRST_SLOTS))
  for index, slot in ipairs(FIRST_SLOTS) do
    texts[index] = slot ~= except and texts[index] or ''
  end
  return table.concat(texts)
end

-- Return the reservations among some fields of a worker's hash, which alternate with their values.
function reservations.decode_all(worker_id, fields)
  local found = {}
  for i = 1, #fields, 2 do
    if fields[i]:find('^%d+$') then
      found[#found + 1] = commands.decode(fields[i + 1], keys.worker(worker_id))
    end
  end
  return found
end

-- Store a changed reservation, overwriting whatever its slot holds.
function reservations.save(reservation)
  local worker_id, slot = reservations.parse_tag(reservation.tag)
  call('HSET', keys.worker(worker_id), slot, cjson.encode(reservation))
end

-- Make a heartbeat ask for refresh_reservations.lua when the first of a reservation's limit durations has passed.
function reservations.plan_refresh(reservation)
  if reservation.limit_expiry then
    for _, limit_id in ipairs(reservation.limits or {}) do
      local key, expiry = keys.worker((reservations.parse_tag(reservation.tag))), reservation.limit_expiry[limit_id]
      if expiry and expiry < (tonumber(call('HGET', key, 'refresh_at')) or math.huge) then
        call('HSET', key, 'refresh_at', expiry)
      end
    end
  end
end

-- Return the text that follows the message in Kombu's `unacked` record, the JSON array [message, exchange, queue].
local function record_suffix(queue)
  return ',"",' .. cjson.encode(queue) .. ']'
end

-- Add the message of a new reservation to Kombu's `unacked` hash and index. Any Kombu client restores a message when
-- its visibility timeout has passed. That timeout begins after `visibility_seconds`, which outlast the worker's lease.
function reservations.store_message(reservation, message, visibility_seconds)
  redis.call('HSET', keys.unacked, reservation.tag, '[' .. message .. record_suffix(reservation.queue))
  -- Whole seconds, because parsing a fractional score takes Redis longer than the rest of the command.
  redis.call('ZADD', keys.unacked_index, ('%d'):format(clock.now_seconds + visibility_seconds), reservation.tag)
end

-- Overwrite the message of a reservation. The caller must check that a stock worker has not restored it.
function reservations.replace_message(reservation, message)
  redis.call('HSET', keys.unacked, reservation.tag, '[' .. message .. record_suffix(reservation.queue))
end

-- Restart the visibility timeout after which stock workers would restore a reserved message, unless it is acked.
function reservations.extend_visibility(tag, visibility_seconds)
  -- A foreign key stops fetches, which log it. It must not also stop the sidecar's other work.
  redis.pcall('ZADD', keys.unacked_index, 'XX', clock.now_seconds + visibility_seconds, tag)
end

-- Return whether a reserved job was acked early, which removes it from Kombu's index. Also true for any other tag that
-- is not in the index, such as that of a message which a stock worker has restored.
function reservations.is_acked(tag)
  return not redis.call('ZSCORE', keys.unacked_index, tag)
end

-- Return a reservation's message byte for byte, or false if a stock worker has restored it.
function reservations.get_message(reservation)
  redis.call('ZCARD', keys.unacked_index) -- If a foreign key is in the way, fail before the message is copied anywhere.
  local record = redis.call('HGET', keys.unacked, reservation.tag)
  return record and record:sub(2, -#record_suffix(reservation.queue) - 1)
end

-- Delete what Redis keeps about a reserved job that has ended for good: its unique key and its crash count.
function reservations.forget_job(reservation)
  if reservation.unique then
    require('unique').finish(reservation)
  end
  if reservation.digest then
    call('DEL', keys.crashes(reservation.digest))
  end
end

-- Remove a message from Kombu's `unacked` hash and index.
function reservations.delete_message(tag)
  redis.call('HDEL', keys.unacked, tag)
  redis.call('ZREM', keys.unacked_index, tag)
end

return reservations
