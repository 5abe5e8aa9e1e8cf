-- Ack a slot's previous job and reserve its next one.
-- KEYS: Kombu's lists of the slot's queues, queue by queue, highest priority first, and then the key `nothing`
-- ARGV: prefix, worker id, slot, delivery tag to ack (optional), strategy, call number, the stats entry of the acked
--   job (optional; see _stats.lua), 1 if priorities count across queues, the queue for whose marker the slot was woken
--   (optional), a queue to try first (optional), then for each queue in rank order:
--   name, priorities (digits, such as '0369')
-- Returns: {job, milliseconds until the first timer that the call has set}. The job is {delivery tag, queue, message,
--   fencing token, subqueue, sequence id, paused tasks, reference, the record if it has changes to the message}, or nil
--   if no job may run.
-- Errors: UNKNOWN if the worker is not registered; LATE if the slot has since called with a higher call number;
--   INVALID if _strategies.lua has no such strategy
-- Safe to repeat: a reservation that the call does not ack is returned again, without its message if acked early.
--
-- `dequeue`, `fair_share`, `limits`, `settlement` and others are required only where needed. On a server without
-- functions, loading them takes as long as a whole fetch from a plain queue.
local clock = require('clock')
local commands = require('commands')
local hooks = require('hooks')
local jobs = require('jobs')
local keys = require('keys')
local reservations = require('reservations')

local call = commands.call

local worker_id, slot, acked_tag, strategy, call_number, stats_entry, across_queues, woken_for = unpack(ARGV, 2, 9)
local preferred_queue, FIRST_QUEUE_ARGUMENT = ARGV[10], 11
-- A worker with more queues than this checks them in groups of this size, because most of them are usually empty.
local GROUP_SIZE = 16

this_call.caller_promotes = true

local order_queues = require('strategies')[strategy]
if not order_queues then
  return redis.error_reply('INVALID strategy: ' .. strategy)
end

local worker_key, call_field = keys.worker(worker_id), slot .. ':call_number'
local takes_turns = strategy == 'least_busy' or strategy == 'round_robin' and across_queues == '1'
local turn_field = takes_turns and 'turns' or 'round_robin'
local held, last_call, registered, last_turn, standby, keep_succeeded =
  unpack(call('HMGET', worker_key, slot, call_field, 'registered', turn_field, 'standby', 'keep_succeeded'))
if not registered then
  return redis.error_reply('UNKNOWN worker: it must send a heartbeat first')
elseif tonumber(call_number) < tonumber(last_call or 0) then
  return redis.error_reply('LATE call: this slot has called again since')
end

-- Return the job of the script's reply. Absent values are false, because nil would truncate the array.
local function describe_job(reservation, message, record)
  local fencing_token, subqueue = reservation.fencing_token or false, reservation.subqueue or false
  local sequence_id = false
  if reservation.ordered then
    local ids = require('ids')
    sequence_id = ids.sequence(reservation.queue, reservation.priority, (ids.parse_subqueue(reservation.subqueue)))
  end
  local tag, queue, paused_tasks = reservation.tag, reservation.queue, call('ZRANGE', keys.paused_tasks, '0', '-1')
  return { tag, queue, message, fencing_token, subqueue, sequence_id, paused_tasks, reservation.job, record or false }
end

-- Return whether ending a job takes more than deleting its record and lowering its tenant's load.
local function needs_settlement(reservation)
  if reservation.fencing_token or reservation.detached then
    return true
  elseif not reservation.limits then
    return false
  end
  local ids, limit_id = require('ids'), reservation.limits[1]
  local tenant = ids.parse_subqueue(reservation.subqueue)
  return #reservation.limits > 1
    or limit_id ~= ids.tenant_limit(reservation.queue, tenant)
    or call('EXISTS', keys.blocked_queues(limit_id), keys.blocked_queues(ids.overall_limit(tenant))) > 0
end

local previous = commands.decode(held, worker_key)
if previous and previous.tag ~= acked_tag then
  call('HSET', worker_key, call_field, call_number)
  -- An acked job has started. Its final ack was lost in a failover, or went to another server of a failover list.
  local job = not reservations.is_acked(previous.tag) and reservations.get_job(previous)
  return { describe_job(previous, job and jobs.get_message(job) or false, job and jobs.save(job)), false }
elseif previous then
  reservations.end_job(previous, stats_entry, keep_succeeded)
  if needs_settlement(previous) then
    require('settlement').release(previous, true)
    require('limits').unblock_changed()
  else
    call('HDEL', worker_key, previous.tag)
    if previous.limits then
      require('fair_share').end_job(previous, true)
    end
  end
  require('stats').record(previous.queue, stats_entry, previous.subqueue)
end

-- The lists of the queue at position i are KEYS[first_key[i]] to KEYS[first_key[i + 1] - 1].
local queue_names, priorities, first_key = {}, {}, { 1 }
for i = FIRST_QUEUE_ARGUMENT, #ARGV, 2 do
  local position = #queue_names + 1
  queue_names[position], priorities[position] = ARGV[i], ARGV[i + 1]
  first_key[position + 1] = first_key[position] + #ARGV[i + 1]
end
local encoded_options = #queue_names > 0 and call('HMGET', keys.queues, unpack(queue_names)) or {}

standby = commands.decode(standby, worker_key)
local is_standby_poll = false

-- Return whether to skip a queue because a worker of higher consumer priority consumes it. Once in each poll interval,
-- a fetch polls such queues anyway. Sets `is_standby_poll` when that poll is due.
local function is_standing_by(queue)
  if not standby or not standby.queues[queue] then
    return false
  end
  is_standby_poll = is_standby_poll or clock.now_ms >= tonumber(call('HGET', worker_key, 'next_poll') or 0)
  return not is_standby_poll
end

local is_group_empty = {}

-- Return whether the queue at a position is in a group that has no queued jobs at all.
local function is_known_empty(position)
  local first = position - (position - 1) % GROUP_SIZE
  if #queue_names > GROUP_SIZE and is_group_empty[first] == nil then
    local last = math.min(first + GROUP_SIZE - 1, #queue_names)
    local lists = { unpack(KEYS, first_key[first], first_key[last + 1] - 1) }
    for member = first, last do
      for priority in (encoded_options[member] and priorities[member] or ''):gmatch('%d') do
        lists[#lists + 1] = keys.subqueues(queue_names[member], priority)
      end
    end
    is_group_empty[first] = redis.call('EXISTS', unpack(lists)) == 0
  end
  return is_group_empty[first]
end

-- Pop the next job of the queue at a position, highest priority first. Only the priorities with the indexes `first` to
-- `last` are tried. Returns a partial reservation and the job's record, or for a job from Kombu's list nil and its
-- message. Returns nil if no such job may run.
local function pop_queue(position, first, last)
  local queue, digits, offset = queue_names[position], priorities[position], first_key[position] - 1
  if is_standing_by(queue) or is_known_empty(position) then
    return nil
  elseif encoded_options[position] then
    local lists = { unpack(KEYS, offset + first, offset + last) }
    local options = commands.decode(encoded_options[position], keys.queues) -- A heartbeat rewrites invalid options.
    if not options then
      return nil
    end
    local tag = reservations.build_tag(worker_id, slot)
    return require('dequeue').pop(worker_id, tag, queue, digits:sub(first, last), lists, options)
  end
  for i = first, last do
    local message = commands.call_list('RPOP', KEYS[offset + i])
    if message then
      return { priority = digits:sub(i, i) }, nil, message
    end
  end
end

-- Pop a job from the first queue in `order` that has one which may run. Returns its position and what pop_queue() does.
local function pop_by_queue(order)
  for _, position in ipairs(order) do
    local reservation, job, message = pop_queue(position, 1, #priorities[position])
    if reservation then
      return position, reservation, job, message
    end
  end
end

-- Like pop_by_queue(), but try each priority in all queues before the next one, as Kombu's BRPOP does.
local function pop_by_priority(order)
  for priority in ('0123456789'):gmatch('%d') do
    for _, position in ipairs(order) do
      local index = not is_known_empty(position) and priorities[position]:find(priority, 1, true)
      local subqueues = index and keys.subqueues(queue_names[position], priority)
      if index and redis.call('EXISTS', KEYS[first_key[position] + index - 1], subqueues) > 0 then
        local reservation, job, message = pop_queue(position, index, index)
        if reservation then
          return position, reservation, job, message
        elseif this_call.has_given_up then
          return nil -- The workers are woken. No lower priority may overtake the tenants that were not reached.
        end
      end
    end
  end
end

-- Return the number of jobs in Kombu's lists and the subqueues of the queue at a position, or nil if it has none.
local function get_length(position)
  if is_known_empty(position) then
    return nil
  end
  local classified = encoded_options[position] and call('HGET', keys.state(queue_names[position]), 'size')
  local length = math.max(0, tonumber(classified) or 0)
  for i = first_key[position], first_key[position + 1] - 1 do
    length = length + (commands.call_list('LLEN', KEYS[i]) or 0)
  end
  return (length > 0 or encoded_options[position]) and length or nil -- A damaged counter must not hide a queue's jobs.
end

local is_discounted = {}

-- Return by position how busy each queue is (see _least_busy.lua), or nil if it is known to be empty. A queue's demand
-- counts only if a less busy queue has had a turn since its own, or if it had borrowed this slot.
local function count_busy(turns)
  local counts, lowest = {}, math.huge
  for turn = #turns, 1, -1 do
    local position, queue = turns[turn], queue_names[turns[turn]]
    local count = not is_known_empty(position) and (#turns > 1 and require('running').count_queue(queue) or 0) or nil
    local had_slot = previous and previous.is_borrowed and previous.queue == queue
    counts[position] = count
    if count and (count > lowest or had_slot) and not (standby and standby.queues[queue]) then
      local free_slot, gap_ms = { tag = reservations.build_tag(worker_id, slot) }, constants.BORROW_GAP_MS
      counts[position] =
        require('least_busy').discount(count, queue, priorities[position], free_slot, had_slot and 0 or gap_ms)
      is_discounted[position] = counts[position] < count
    end
    lowest = math.min(lowest, counts[position] or lowest)
  end
  return counts
end

-- Count a job toward its queue's running jobs, unless fair share has done so.
local function count_as_running(reservation, has_options)
  local ids = require('ids')
  local tenant = ids.parse_subqueue(reservation.subqueue)
  local limit_id = ids.tenant_limit(reservation.queue, tenant)
  reservation.limits = reservation.limits or {}
  if reservation.limits[1] ~= limit_id and require('running').add(limit_id, tenant, reservation.tag) then
    table.insert(reservation.limits, 1, limit_id)
    if has_options then
      require('fair_share').update_load(reservation.queue, tenant)
    end
  end
end

-- Reserve the next job that may run, and return its description and its queue, or nil. Also stores the call number and
-- the queue's turn, and acquires the lock of a single-active queue.
local function reserve_next()
  local pop = across_queues == '1' and pop_by_priority or pop_by_queue
  local turns = takes_turns and require('turns').get_order(last_turn, #queue_names)
  local order = order_queues(#queue_names, tonumber(last_turn) or 0, get_length, turns, count_busy)
  for position, queue in ipairs(preferred_queue ~= '' and queue_names or {}) do
    order = queue == preferred_queue and { position, unpack(order) } or order
  end
  local position, reservation, job, message = pop(order)
  if not position then
    return nil
  end
  reservation.queue = queue_names[position]
  reservation.tag = reservation.tag or reservations.build_tag(worker_id, slot)
  if not job then
    job = jobs.create(reservation.queue, reservation.priority, message, require('messages').decode(message))
    job.unsorted = true
  end
  reservation.job, job.state, job.tag = job.ref, models.RecordState.RUNNING, reservation.tag
  local record = jobs.save(job)
  hooks.notify('on_reserved', job, reservation)
  if strategy == 'least_busy' then
    count_as_running(reservation, encoded_options[position])
    if #queue_names > 1 then
      require('least_busy').record_start(reservation, is_discounted[position] or job.queue == preferred_queue)
    end
  end
  local turn = turns and require('turns').encode(turns, position) or ('%d'):format(position)
  call('HSET', worker_key, slot, cjson.encode(reservation), job.tag, '', call_field, call_number, turn_field, turn)
  if reservation.fencing_token then
    require('locks').acquire(worker_id, reservation)
  end
  return describe_job(reservation, message or jobs.get_message(job), jobs.has_changes(job) and record), job.queue
end

-- Return whether the queue at a position has a message in Kombu's lists, or an eligible tenant.
local function has_jobs(position)
  if redis.call('EXISTS', unpack(KEYS, first_key[position], first_key[position + 1] - 1)) > 0 then
    return true
  end
  local queue, digits = queue_names[position], priorities[position]
  local has_subqueues = encoded_options[position] and require('queues').has_subqueues(queue, digits)
  return has_subqueues and require('fair_share').has_eligible(queue, digits)
end

-- Set the marker of the queue at a position, for the next idle worker. Jobs that an empty fetch has left behind may not
-- start, and would wake one worker after another. Whatever lets them start sets the marker.
local function pass_marker(position, has_fetched)
  local queue = queue_names[position]
  if call('ZSCORE', keys.marker(queue), models.Marker.JOB) then
    return -- As in every fetch while all workers are busy.
  elseif not has_jobs(position) then
    require('queues').set_marker(queue, models.Marker.WATCH)
  elseif has_fetched then
    require('queues').set_marker(queue, models.Marker.JOB)
  end
end

local job, job_queue = reserve_next()
if not job then
  if held then
    call('HDEL', worker_key, slot)
  end
  call('HSET', worker_key, call_field, call_number)
end
if is_standby_poll then
  call('HSET', worker_key, 'next_poll', clock.now_ms + standby.poll_interval_ms)
end
end_call() -- The markers and the reply depend on it.
for position, queue in ipairs(queue_names) do
  if queue == job_queue or queue == woken_for then
    pass_marker(position, job)
  end
end
return { job or false, this_call.first_timer and this_call.first_timer - clock.now_ms or false }
