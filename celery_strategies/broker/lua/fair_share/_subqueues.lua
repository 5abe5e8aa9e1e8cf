-- Add jobs to subqueues and remove them, keeping the index, the wait lists and the counters consistent.
--
-- In each priority, a tenant has one main subqueue, and one throttled subqueue for each task limit that its jobs wait
-- for. A subqueue is two FIFO lists: jobs that have come due or were requeued, and then all others. While an operator
-- removes jobs from a long subqueue, a third list between them holds the jobs already scanned: see advance_scan.lua.
local commands = require('commands')
local fair_share = require('fair_share')
local ids = require('ids')
local keys = require('keys')
local limits = require_lazily('limits')
local queues = require('queues')
local wait_lists = require_lazily('wait_lists')

local call = commands.call

local subqueues = {}

-- Return the field of the queue's state hash that counts a tenant's throttled subqueues.
local function throttled_field(priority, tenant)
  return 'throttled:' .. priority .. ':' .. tenant
end

-- Return the field of the queue's state hash that counts the jobs in a tenant's throttled subqueues.
local function throttled_jobs_field(priority, tenant)
  return 'throttled_jobs:' .. priority .. ':' .. tenant
end

-- Return the field of the queue's state hash that is set while an ordered sequence is stopped. See stop_sequence().
local function stopped_field(priority, tenant)
  return 'stopped:' .. priority .. ':' .. tenant
end

-- Return whether the queue's state hash has a tenant's field for any of the `priorities`, a string of digits.
local function has_field(queue, build_field, priorities, tenant)
  if #priorities == 1 then
    return call('HEXISTS', keys.state(queue), build_field(priorities, tenant)) == 1
  end
  local fields = {}
  for priority in priorities:gmatch('%d') do
    fields[#fields + 1] = build_field(priority, tenant)
  end
  for _, value in ipairs(call('HMGET', keys.state(queue), unpack(fields))) do
    if value then
      return true
    end
  end
  return false
end

-- Return whether a tenant has throttled jobs in any of the `priorities`, a string of digits.
function subqueues.has_throttled(queue, priorities, tenant)
  return has_field(queue, throttled_field, priorities, tenant)
end

-- Return whether a tenant's jobs must keep their order, and an earlier one waits for a limit, for its retry, or after
-- its failure for an operator.
function subqueues.is_sequence_blocked(queue, priority, tenant, options)
  if not queues.keeps_order(options, tenant) then
    return false
  end
  local priorities = queues.is_group(options, tenant) and constants.PRIORITY_DIGITS or priority
  return subqueues.has_throttled(queue, priorities, tenant)
    or options.stop_at_failure and has_field(queue, stopped_field, priorities, tenant)
end

-- Unblock a tenant in every priority where it is blocked, since its jobs may have waited to keep their order.
local function unblock_sequences(queue, tenant)
  for priority = 0, constants.LAST_PRIORITY do
    if fair_share.get_score(queue, priority, tenant) == fair_share.BLOCKED then
      wait_lists.unblock_tenant(queue, priority, tenant)
    end
  end
end

-- Return whether a reserved job is the first of an ordered sequence that stops if the job fails.
function subqueues.stops_at_failure(reservation)
  return reservation.ordered and (queues.get_options(reservation.queue) or {}).stop_at_failure
end

-- Stop an ordered sequence. `cause` is the entry id of a failed job, or while the job's worker is missing its
-- delivery tag.
function subqueues.stop_sequence(queue, priority, tenant, cause)
  call('HSET', keys.state(queue), stopped_field(priority, tenant), cause)
end

-- Return whether an ordered sequence is stopped with this `cause`.
function subqueues.is_stopped_by(queue, priority, tenant, cause)
  return call('HGET', keys.state(queue), stopped_field(priority, tenant)) == cause
end

-- Let an ordered sequence go on if it was stopped with this `cause`, and return whether it was.
function subqueues.resume_sequence(queue, priority, tenant, cause)
  if not subqueues.is_stopped_by(queue, priority, tenant, cause) then
    return false
  end
  call('HDEL', keys.state(queue), stopped_field(priority, tenant))
  unblock_sequences(queue, tenant)
  queues.wake_worker(queue)
  return true
end

-- Return the keys of a subqueue's lists, in fetch order.
function subqueues.get_lists(queue, priority, subqueue)
  local due, jobs = keys.due(queue, priority, subqueue), keys.jobs(queue, priority, subqueue)
  return due, keys.scanned(queue, priority, subqueue), jobs
end

-- Return the key of the list that has the first of a subqueue's jobs that are not due, or would have.
function subqueues.get_front_list(queue, priority, subqueue)
  local _, scanned, jobs = subqueues.get_lists(queue, priority, subqueue)
  return call('EXISTS', scanned) == 1 and scanned or jobs
end

-- Return the number of jobs in a subqueue.
function subqueues.get_length(queue, priority, subqueue)
  local due, scanned, jobs = subqueues.get_lists(queue, priority, subqueue)
  return call('LLEN', due) + call('LLEN', scanned) + call('LLEN', jobs)
end

-- Return the number of a tenant's jobs in all of its subqueues of a priority.
function subqueues.count_tenant(queue, priority, tenant)
  local throttled = tonumber(call('HGET', keys.state(queue), throttled_jobs_field(priority, tenant))) or 0
  return subqueues.get_length(queue, priority, tenant) + math.max(0, throttled)
end

-- Add `delta` to the number of jobs in all subqueues of a queue. If the jobs may be those of a throttled subqueue, the
-- caller must name it and its priority.
function subqueues.adjust_size(queue, delta, priority, subqueue)
  if delta == 0 then
    return
  end
  call('HINCRBY', keys.state(queue), 'size', delta)
  local tenant, throttled_by = ids.parse_subqueue(subqueue)
  if throttled_by and call('HINCRBY', keys.state(queue), throttled_jobs_field(priority, tenant), delta) <= 0 then
    call('HDEL', keys.state(queue), throttled_jobs_field(priority, tenant))
  end
end

-- List a subqueue in the index, unless it is listed; the caller must check that it is not empty. A main subqueue
-- becomes eligible. A throttled one is listed as BLOCKED and joins its limit's wait list, and the limit is marked as
-- changed.
function subqueues.register(queue, priority, subqueue)
  local tenant, throttled_by = ids.parse_subqueue(subqueue)
  if not throttled_by then
    if not fair_share.get_score(queue, priority, tenant) then
      fair_share.activate(queue, priority, tenant)
    end
  elseif fair_share.block(queue, priority, subqueue) then
    call('HINCRBY', keys.state(queue), throttled_field(priority, tenant), 1)
    wait_lists.join(queue, priority, subqueue)
    limits.count_subqueues(throttled_by, 1)
  end
end

-- Add a message to the back of a subqueue. `placement` may have `front`, `due` (use the list of due jobs), and `weight`
-- (the message's weight header). Also counts the job, enables the queue's subqueues and calls register().
function subqueues.push(queue, priority, subqueue, message, placement)
  local list = placement.due and keys.due(queue, priority, subqueue)
    or placement.front and subqueues.get_front_list(queue, priority, subqueue)
    or keys.jobs(queue, priority, subqueue)
  call(placement.front and 'RPUSH' or 'LPUSH', list, message)
  subqueues.adjust_size(queue, 1, priority, subqueue)
  queues.enable_subqueues(queue)
  fair_share.record_weight(queue, priority, ids.parse_subqueue(subqueue), placement.weight, true)
  subqueues.register(queue, priority, subqueue)
end

-- Add a message to the back of Kombu's list, or with `front` to the front. If a foreign key has taken the list's name,
-- the message goes to the subqueue of jobs without a tenant.
function subqueues.push_to_kombu(queue, priority, message, front)
  local unique = require('unique') -- Not at the top, because most fetches do not need the module.
  local list = keys.kombu_list(queue, priority)
  message = unique.on_listed(message, queue, list)
  if not commands.call_list(front and 'RPUSH' or 'LPUSH', list, message) then
    unique.on_classified(message)
    subqueues.push(queue, priority, ids.NO_TENANT, message, { front = front })
  end
end

-- Pop a subqueue's next message, due jobs first, and update the queue's size. Returns the message (false if there is
-- none), and true if it had come due, else nil. An emptied subqueue stays in the index.
function subqueues.pop(queue, priority, subqueue)
  local due, scanned, jobs = subqueues.get_lists(queue, priority, subqueue)
  local due_message = call('RPOP', due)
  local message = due_message or call('RPOP', scanned) or call('RPOP', jobs)
  subqueues.adjust_size(queue, message and '-1' or 0, priority, subqueue) -- Redis takes a string faster than a number.
  return message, due_message and true or nil
end

-- Return whether a tenant's next job can only be in the list `jobs` of its main subqueue, as it usually is.
function subqueues.has_only_backlog(queue, priority, tenant)
  local due, scanned = keys.due(queue, priority, tenant), keys.scanned(queue, priority, tenant)
  return call('EXISTS', keys.unblocked(queue, priority, tenant), due, scanned) == 0
end

-- Like pop(), for a tenant that has only a backlog. The second result is whether the subqueue is now empty.
function subqueues.pop_backlog(queue, priority, tenant)
  local jobs = keys.jobs(queue, priority, tenant)
  local message = call('RPOP', jobs)
  subqueues.adjust_size(queue, message and '-1' or 0)
  return message, call('EXISTS', jobs) == 0
end

-- Remove a tenant from the index if it has neither jobs in its main subqueue nor an unblocked throttled subqueue. If it
-- has no throttled jobs in the priority either, also forget its weight header and its turn.
function subqueues.remove_tenant_if_idle(queue, priority, tenant)
  if call('EXISTS', keys.unblocked(queue, priority, tenant), subqueues.get_lists(queue, priority, tenant)) == 0 then
    fair_share.remove(queue, priority, tenant, subqueues.has_throttled(queue, tostring(priority), tenant))
  end
end

-- Remove a throttled subqueue from the index and the unblocked set, and forget its position. The caller must check that
-- it is empty and on no wait list. If it was the tenant's last in the priority, unblock the tenant in every priority
-- where it is blocked, since jobs may have waited behind it to keep their order.
function subqueues.remove_throttled(queue, priority, subqueue)
  local tenant, throttled_by = ids.parse_subqueue(subqueue)
  local field = throttled_field(priority, tenant)
  call('ZREM', keys.unblocked(queue, priority, tenant), subqueue)
  wait_lists.forget_position(queue, priority, subqueue)
  if ids.has_permits(subqueue) then
    require('permits').free(queue, subqueue)
  end
  local was_listed = call('ZREM', keys.subqueues(queue, priority), subqueue) == 1
  if was_listed then
    limits.count_subqueues(throttled_by, -1)
  end
  if was_listed and call('HINCRBY', keys.state(queue), field, -1) <= 0 then
    call('HDEL', keys.state(queue), field, throttled_jobs_field(priority, tenant))
    unblock_sequences(queue, tenant)
  end
end

-- Reset the count of a tenant's throttled subqueues, before they are registered again after the loss of the index.
function subqueues.reset_throttled(queue, priority, tenant)
  call('HDEL', keys.state(queue), throttled_field(priority, tenant))
end

-- Delete a subqueue with its jobs and every reference to it. Returns the number of jobs deleted. Marks its tenant limit
-- and task limit as changed.
function subqueues.delete(queue, priority, subqueue)
  local tenant, throttled_by = ids.parse_subqueue(subqueue)
  local deleted = subqueues.get_length(queue, priority, subqueue)
  call('UNLINK', subqueues.get_lists(queue, priority, subqueue))
  subqueues.adjust_size(queue, -deleted, priority, subqueue)
  for _, limit_id in ipairs({ ids.tenant_limit(queue, tenant), ids.overall_limit(tenant), throttled_by }) do
    wait_lists.remove(limit_id, queue, priority, subqueue)
    limits.mark_changed(limit_id)
  end
  if throttled_by then
    subqueues.remove_throttled(queue, priority, subqueue)
    queues.wake_worker(queue) -- Jobs in Kombu's lists may have waited behind it to keep their order.
  end
  subqueues.remove_tenant_if_idle(queue, priority, tenant)
  return deleted
end

return subqueues
