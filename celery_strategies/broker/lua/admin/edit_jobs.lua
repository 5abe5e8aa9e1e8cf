-- Remove jobs from a queue, and enqueue their replacements. A job that is no longer where the caller saw it is skipped.
-- ARGV: prefix, queue, 1 to search whole lists (else 0), then for each job (see Edit in editing.py): source ('kombu',
--   'due', 'scanned', 'jobs', 'scheduled' or 'failed'), priority, subqueue, the list's or set's member or the stream's
--   entry id, replacement (empty to delete), destination queue (empty to run the job now), destination priority
-- Returns: the number of jobs removed
-- Safe to repeat: the second call finds none of the jobs.
local classifier = require('classifier')
local commands = require('commands')
local failed_jobs = require('failed_jobs')
local ids = require('ids')
local keys = require('keys')
local limits = require('limits')
local lookups = require('lookups')
local messages = require('messages')
local queues = require('queues')
local scheduled = require('scheduled')
local subqueues = require('subqueues')
local unique = require('unique')

local call = commands.call

local queue, at_any_depth = ARGV[2], ARGV[3] == '1'
local ARGUMENTS_PER_JOB = 7

-- Remove a message from a list, and return whether it was there. Unless it is near the front, search from the back.
local function remove_from_list(key, message)
  local position = commands.call_list('LPOS', key, message, 'RANK', -1, 'MAXLEN', constants.MAX_LREM_DEPTH)
  return (position or at_any_depth) and commands.call_list('LREM', key, position and -1 or 1, message) == 1
end

-- Remove a job from where it is stored, and return whether it was there. The caller must delete an emptied subqueue.
-- For a failed job that has stopped its ordered sequence, the second result is the sequence's tenant.
local function remove(source, priority, subqueue, member, is_replaced)
  if source == 'failed' then
    local record, has_stopped = failed_jobs.remove(queue, member, is_replaced)
    return record ~= nil, has_stopped and record.stops
  elseif source == 'scheduled' then
    return scheduled.remove(queue, member)
  elseif source == 'kombu' then
    return remove_from_list(keys.kombu_list(queue, priority), member)
  end
  local due, scanned, jobs = subqueues.get_lists(queue, priority, subqueue)
  local is_removed = remove_from_list(({ due = due, scanned = scanned, jobs = jobs })[source], member)
  subqueues.adjust_size(queue, is_removed and -1 or 0, priority, subqueue)
  return is_removed
end

-- Make a job that waited for its ETA available. The delayed first job of an ordered sequence stays first.
local function run_now(priority, subqueue, message)
  local key, hash = unique.find(unique.get_trailer(message))
  if key then
    call('HDEL', hash, 'due_at', 'list')
  end
  local tenant, throttled_by = ids.parse_subqueue(subqueue)
  local options = queues.get_options(queue) or {}
  local own_tenant, _, retried_in = messages.read_headers(message, options)
  if throttled_by and ids.parse_limit(throttled_by) == 'retry' then
    subqueues.push(queue, priority, tenant, message, { front = true, due = true })
  elseif retried_in == ids.sequence(queue, priority, own_tenant) and queues.keeps_order(options, own_tenant) then
    -- No worker has fetched the retry yet, to make it block its sequence.
    subqueues.push(queue, priority, own_tenant, message, { front = true, due = true })
  else
    -- A queue without consumers may have stock workers, which see only Kombu's lists.
    classifier.enqueue_due(queue, priority, message, call('EXISTS', keys.consumers(queue)) == 0)
  end
end

lookups.note_edit()
local removed = 0
for i = 4, #ARGV, ARGUMENTS_PER_JOB do
  local source, priority, subqueue, member, replacement, destination, destination_priority =
    unpack(ARGV, i, i + ARGUMENTS_PER_JOB - 1)
  local is_removed, stopped_tenant = remove(source, priority, subqueue, member, replacement ~= '')
  if is_removed then
    removed = removed + 1
    if replacement == '' then
      unique.release(source ~= 'failed' and unique.get_trailer(member) or nil)
      unique.on_deleted(unique.get_trailer(member))
    elseif destination == '' then
      run_now(priority, subqueue, replacement)
    elseif stopped_tenant and (queues.get_options(queue) or {}).stop_at_failure then
      -- As a retry that is due, the job blocks its sequence in all priorities until it is fetched.
      local limit_id = ids.retry_limit(queue, destination_priority, stopped_tenant)
      subqueues.push(queue, destination_priority, ids.throttled_subqueue(stopped_tenant, limit_id), replacement, {})
    else
      subqueues.push_to_kombu(destination, destination_priority, replacement)
      queues.enable_subqueues(destination) -- Commands list the queues that have options.
    end
    local is_subqueue = source == 'due' or source == 'scanned' or source == 'jobs'
    if is_subqueue and subqueues.get_length(queue, priority, subqueue) == 0 then
      subqueues.delete(queue, priority, subqueue)
    end
  end
end
limits.finish()
return removed
