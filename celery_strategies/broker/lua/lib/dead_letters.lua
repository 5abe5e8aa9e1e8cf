-- Dead letters: failed jobs, kept with the reason in one stream for each queue.
--
-- A letter is evictable if its job has run and Celery has recorded the failure. Only those count toward the retention
-- limits and are ever dropped, oldest first, because dropping any other would lose a job.
local budget = require('budget')
local call = require('commands').call
local clock = require('clock')
local keys = require('keys')
local messages = require('messages')
local reservations = require('reservations')
local stats = require('stats')
local unique = require('unique')
local workers = require('workers')

local dead_letters = {}

-- How many more letters this call may drop. A later call continues.
local evictions_left = 100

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

-- Return the bytes for which a letter counts.
local function get_size(letter)
  return #letter.message + #letter.reason + #(letter.traceback or '')
end

-- Return a queue's retention limits: jobs, bytes and milliseconds.
local function get_retention()
  local jobs, bytes, age = unpack(call('HMGET', keys.retention, 'max_jobs', 'max_bytes', 'max_age'))
  local age_ms = 1000 * (tonumber(age) or constants.RETENTION_MAX_AGE)
  return tonumber(jobs) or constants.RETENTION_MAX_JOBS, tonumber(bytes) or constants.RETENTION_MAX_BYTES, age_ms
end

-- Delete a letter and all references to it. Returns its fields, or nil if the stream has no such entry.
function dead_letters.remove(queue, entry_id)
  local letter = dead_letters.get(queue, entry_id)
  if letter then
    budget.spend(letter.message)
    call('XDEL', keys.dead(queue), entry_id)
  end
  call('ZREM', keys.unreported(queue), entry_id)
  if call('ZREM', keys.evictable(queue), entry_id) == 1 then
    if call('EXISTS', keys.evictable(queue)) == 0 then
      call('HDEL', keys.state(queue), 'evictable_bytes')
    elseif letter then
      call('HINCRBY', keys.state(queue), 'evictable_bytes', -get_size(letter))
    end
  end
  return letter
end

-- Remove a letter, and count it as dropped.
local function evict(queue, entry_id)
  if dead_letters.remove(queue, entry_id) then
    call('HINCRBY', keys.state(queue), 'evicted', 1)
  end
end

-- Drop a queue's oldest evictable letters while they exceed a retention limit. Returns false if the call has no budget
-- left to finish.
function dead_letters.trim(queue)
  local key = keys.evictable(queue)
  while true do
    local oldest, failed_at = unpack(call('ZRANGE', key, 0, 0, 'WITHSCORES'))
    if not oldest then
      return true
    end
    local max_jobs, max_bytes, max_age_ms = get_retention()
    local bytes = tonumber(call('HGET', keys.state(queue), 'evictable_bytes')) or 0
    if call('ZCARD', key) <= max_jobs and bytes <= max_bytes and clock.now_ms - failed_at <= max_age_ms then
      return true
    elseif evictions_left <= 0 or not budget.has_remaining() then
      return false
    end
    evictions_left = evictions_left - 1
    evict(queue, oldest)
  end
end

-- Subject a letter to the retention limits if its job has run. The caller must check that the failure is recorded.
function dead_letters.make_evictable(queue, entry_id, letter)
  if letter.started ~= '1' then
    return
  end
  local _, max_bytes = get_retention()
  -- The fraction orders the letters of one millisecond.
  local failed_at, number = entry_id:match('^(%d+)%-(%d+)$')
  local score = failed_at .. string.format('.%03d', math.min(tonumber(number), 999))
  if get_size(letter) > max_bytes then
    evict(queue, entry_id) -- It would push out all others first.
  elseif call('ZADD', keys.evictable(queue), score, entry_id) == 1 then
    call('HINCRBY', keys.state(queue), 'evictable_bytes', get_size(letter))
    dead_letters.trim(queue)
  end
end

-- Append a reserved message to its queue's stream, free its unique key, and count the failure. `failure` has `reason`,
-- `cause` (FailureCause in `models`), `started`, and optionally `error`, `traceback` and `stats_entry` (see stats.py).
-- Unless the cause is 'reported', the letter waits for a slot to take Celery's failure path: see claim_failure.lua.
-- The caller must still release the reservation.
function dead_letters.add(reservation, message, failure)
  local queue, worker_id = reservation.queue, reservations.parse_tag(reservation.tag)
  local letter = {
    message = message,
    priority = reservation.priority,
    worker = workers.get_info(worker_id).name or worker_id,
    reason = failure.reason,
    cause = failure.cause,
    started = failure.started and '1' or '0',
    error = failure.error or '',
    traceback = failure.traceback or '',
  }
  local fields = {}
  for name, value in pairs(letter) do
    table.insert(fields, name)
    table.insert(fields, value)
  end
  unique.finish(reservation)
  local entry_id = call('XADD', keys.dead(queue), '*', unpack(fields))
  if failure.cause == models.FailureCause.REPORTED then
    dead_letters.make_evictable(queue, entry_id, letter)
  else
    call('ZADD', keys.unreported(queue), 0, entry_id)
  end
  if (failure.stats_entry or '') ~= '' then
    stats.record(queue, failure.stats_entry, reservation.subqueue)
  else
    -- A message that no worker could run may name any task, and the number of counters must be bounded.
    stats.record_failure(queue, failure.started and messages.read_task(message) or '', reservation.subqueue)
  end
end

-- Return the key that counts how many processes have died while running a message, named by its digest.
local function crashes_key(message)
  return keys.crashes(messages.get_digest(message))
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
