-- Failed jobs, kept with the reason in one stream for each queue.
--
-- _retention.lua says how many are kept. A record that has stopped its ordered sequence is never dropped. Its field
-- `stops` has the sequence's tenant. If the job's arguments must not be kept, such a record is `redacted`.
local budget = require('budget')
local clock = require('clock')
local commands = require('commands')
local ids = require('ids')
local keys = require('keys')
local messages = require('messages')
local queues = require_lazily('queues')
local reservations = require('reservations')
local retention = require('retention')
local stats = require('stats')
local subqueues = require_lazily('subqueues')
local unique = require('unique')
local workers = require('workers')

local call = commands.call

local failed_jobs = {}

-- How many records one call may drop. A later call continues.
local MAX_EVICTIONS = 100

-- Return the fields of a failed job by name, as strings, or nil if the id is malformed or the stream has no such
-- entry.
function failed_jobs.get(queue, entry_id)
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

-- Return the bytes for which a record counts.
local function get_size(record)
  return #record.message + #record.reason + #(record.traceback or '')
end

-- Return a record's score in the sorted set of its kind. The fraction orders the records of one millisecond.
local function get_score(entry_id)
  local failed_at, number = entry_id:match('^(%d+)%-(%d+)$')
  return failed_at .. string.format('.%03d', math.min(tonumber(number), 999))
end

-- Delete the keys that a departed worker's broadcast queue has kept for the sake of its records, once none is left.
local function delete_if_abandoned(queue)
  local prefix = constants.BROADCAST_PREFIX
  if queue:sub(1, #prefix) ~= prefix or call('XLEN', keys.dead(queue)) > 0 then
    return
  end
  -- The list has the copies that an operator has retried.
  if call('EXISTS', keys.worker(queue:sub(#prefix + 1)), keys.kombu_list(queue, 0)) == 0 then
    call('DEL', keys.dead(queue), keys.state(queue), keys.marker(queue))
    call('HDEL', keys.queues, queue)
  end
end

-- Delete a record, all references to it, and its crash count. With `is_retried`, the caller enqueues its message again.
-- Returns the record's fields, or nil if the stream has no such entry. The second result says whether an ordered
-- sequence has waited for the record, and now goes on.
function failed_jobs.remove(queue, entry_id, is_retried)
  local record = failed_jobs.get(queue, entry_id)
  if record then
    budget.spend(record.message)
    call('XDEL', keys.dead(queue), entry_id)
    call('DEL', keys.crashes(messages.get_digest(record.message)))
    if not is_retried then
      unique.on_deleted(unique.get_trailer(record.message))
    end
  end
  call('ZREM', keys.unreported(queue), entry_id)
  call('DEL', keys.report_attempts(queue, entry_id))
  local delta = record and -get_size(record) or 0
  local was_evictable = call('ZREM', keys.evictable(queue), entry_id) == 1
  local was_protected = call('ZREM', keys.protected(queue), entry_id) == 1
  retention.record(queue, was_evictable and delta or 0, was_protected and delta or 0)
  delete_if_abandoned(queue)
  return record, record and record.stops and subqueues.resume_sequence(queue, record.priority, record.stops, entry_id)
end

-- Append a record to a queue's stream, and return its entry id.
local function append(queue, record)
  local fields = {}
  for name, value in pairs(record) do
    table.insert(fields, name)
    table.insert(fields, value)
  end
  return call('XADD', keys.dead(queue), '*', unpack(fields))
end

-- Reduce a record to what identifies its job. Even the text of an exception may quote the arguments.
local function redact(queue, record)
  local headers = messages.get_headers(record.message)
  local kept = { task = headers.task, id = headers.id or messages.read_correlation_id(record.message) }
  local tenant_header = (queues.get_options(queue) or {}).tenant_header
  if tenant_header and record.stops ~= ids.NO_TENANT then
    kept[tenant_header] = record.stops
  end
  record.message = cjson.encode({ body = '', headers = kept })
  record.reason, record.traceback, record.redacted = 'kept without its arguments, because of keep_failed=False', '', '1'
  return record
end

-- Remove a record whose arguments must not be kept. If it has stopped its sequence, a redacted copy takes its place.
function failed_jobs.remove_arguments(queue, entry_id)
  local record = failed_jobs.get(queue, entry_id)
  if record and record.stops and subqueues.is_stopped_by(queue, record.priority, record.stops, entry_id) then
    subqueues.stop_sequence(queue, record.priority, record.stops, append(queue, redact(queue, record)))
  end
  failed_jobs.remove(queue, entry_id)
end

-- Remove a record, and count it as dropped. The workers log the loss of a protected one.
local function evict(queue, entry_id, is_protected)
  if is_protected then
    commands.report('Dropping failed jobs of queue ' .. queue .. '. See `celery strategies retention`')
  end
  if failed_jobs.remove(queue, entry_id) and call('EXISTS', keys.dead(queue)) == 1 then
    call('HINCRBY', keys.state(queue), 'evicted', 1)
  end
end

-- Drop records while a queue exceeds its retention, or all queues together take too much memory. Returns false if the
-- call has no budget left to finish.
function failed_jobs.trim(queue)
  while true do
    local victim_queue, entry_id, is_protected = queue, retention.find_outdated(queue), false
    if not entry_id then
      victim_queue, entry_id, is_protected = retention.find_surplus()
    end
    if not entry_id then
      return true
    elseif (this_call.evictions or 0) >= MAX_EVICTIONS or not budget.has_remaining() then
      return false
    end
    this_call.evictions = (this_call.evictions or 0) + 1
    evict(victim_queue, entry_id, is_protected)
  end
end

-- Count a record as protected. The caller must have passed it to a slot for the failure path, or have given up on that.
function failed_jobs.protect(queue, entry_id, record)
  if record.stops then
    return
  end
  local size = get_size(record)
  if retention.is_too_large(size, true) then
    evict(queue, entry_id, true)
  elseif call('ZADD', keys.protected(queue), get_score(entry_id), entry_id) == 1 then
    retention.record(queue, 0, size)
    failed_jobs.trim(queue)
  end
end

-- Note that a record's failure is recorded, or never will be. If its job has run, the record becomes evictable.
function failed_jobs.on_reported(queue, entry_id, record)
  local size = get_size(record)
  if record.started ~= '1' or record.stops then
    failed_jobs.protect(queue, entry_id, record)
  elseif retention.is_too_large(size) then
    evict(queue, entry_id)
  elseif call('ZADD', keys.evictable(queue), get_score(entry_id), entry_id) == 1 then
    retention.record(queue, size, call('ZREM', keys.protected(queue), entry_id) == 1 and -size or 0)
    failed_jobs.trim(queue)
  end
end

-- Give up on the failure path for a batch of a queue's records. Returns whether there were any.
function failed_jobs.abandon_reports(queue, batch_size)
  local entry_ids = call('ZRANGE', keys.unreported(queue), 0, batch_size - 1)
  for _, entry_id in ipairs(entry_ids) do
    call('ZREM', keys.unreported(queue), entry_id)
    call('DEL', keys.report_attempts(queue, entry_id))
    local record = failed_jobs.get(queue, entry_id)
    if record then
      budget.spend(record.message)
      failed_jobs.on_reported(queue, entry_id, record)
    end
    if not budget.has_remaining() then
      break
    end
  end
  return #entry_ids > 0
end

-- Append a reserved message to its queue's stream, free its unique key, and count the failure. `failure` has `reason`,
-- `cause` (FailureCause in `models`), `started`, and optionally `error`, `traceback`, `stats_entry` (see _stats.lua)
-- and, for a job that stops its sequence, `is_redacted`.
-- Unless the cause is 'reported', the record waits for a slot to take Celery's failure path: see claim_failure.lua.
-- The caller must still release the reservation.
function failed_jobs.add(reservation, message, failure)
  local queue, worker_id, _, fetched_at_us = reservation.queue, reservations.parse_tag(reservation.tag)
  local record = {
    message = message,
    priority = reservation.priority,
    worker = workers.get_info(worker_id).name or worker_id,
    reason = failure.reason,
    cause = failure.cause,
    started = failure.started and '1' or '0',
    fetched_at = math.floor(fetched_at_us / 1000),
    error = failure.error or '',
    traceback = failure.traceback or '',
    stops = reservation.ordered and subqueues.stops_at_failure(reservation) and ids.parse_subqueue(
      reservation.subqueue
    ) or nil,
  }
  if failure.is_redacted then
    reservations.forget_job(reservation)
    redact(queue, record)
  else
    unique.finish(reservation, true)
  end
  local entry_id = append(queue, record)
  if record.stops then
    subqueues.stop_sequence(queue, record.priority, record.stops, entry_id)
  end
  if failure.cause == models.FailureCause.REPORTED then
    failed_jobs.on_reported(queue, entry_id, record)
  else
    call('ZADD', keys.unreported(queue), 0, entry_id)
    failed_jobs.trim(queue)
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
function failed_jobs.record_crash(message)
  local key = crashes_key(message)
  local crashes = call('INCR', key)
  call('PEXPIRE', key, clock.DAY_MS)
  return crashes
end

-- Return how many processes have died while running a message.
function failed_jobs.get_crashes(message)
  return tonumber(call('GET', crashes_key(message))) or 0
end

-- Return the reason for a poison job if `crashes` has reached `max_deliveries` (0 for unlimited), else nil.
function failed_jobs.get_poison_reason(crashes, max_deliveries)
  if max_deliveries > 0 and crashes >= max_deliveries then
    return crashes .. ' processes died while they ran it'
  end
end

return failed_jobs
