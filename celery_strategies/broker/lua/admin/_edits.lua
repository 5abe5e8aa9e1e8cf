-- Find the very job that an operator's command has read. Its reference alone is not enough: when a job ends, the next
-- one with that task id gets the same reference.
--
-- Commands edit Kombu's lists in place. Giving every job a record would make each removal cheap, but would hide the
-- backlog from stock workers.
local jobs = require('jobs')
local messages = require('messages')

local edits = {}

-- Removing a message from a list takes a pass over all before it. So messages are first overwritten with this, and one
-- pass removes them all.
local PLACEHOLDER = 'removed by a command of celery-strategies'
-- How many jobs may have returned to the front of a list since the caller has read it.
local MAX_RETURNED = 1000

-- Overwrite a message in one of Kombu's lists, and return whether it was there. The caller has seen it behind `ahead`
-- others. `this_call.edited_lists` has for each list:
--   shift   by how many positions the last message had moved forward, as the next one probably has too
--   count   the number of placeholders
--   ahead   the number of messages before the last one
local function take_message(list, ahead, message)
  this_call.edited_lists = this_call.edited_lists or {}
  local edited = this_call.edited_lists[list] or { shift = 0, count = 0 }
  local actual = math.max(0, ahead - edited.shift)
  if commands.call_list('LINDEX', list, -actual - 1) ~= message then
    local index = commands.call_list('LPOS', list, message, 'RANK', -1, 'MAXLEN', ahead + MAX_RETURNED)
    if not index then
      return false
    end
    actual = redis.call('LLEN', list) - index - 1
  end
  redis.call('LSET', list, -actual - 1, PLACEHOLDER)
  this_call.edited_lists[list] = { shift = ahead - actual, count = edited.count + 1, ahead = actual }
  return true
end

-- Remove the placeholders, from the nearer end of each list. A script must call this after its last find().
function edits.close_gaps()
  for list, edited in pairs(this_call.edited_lists or {}) do
    local direction = edited.ahead < redis.call('LLEN', list) / 2 and -1 or 1
    redis.call('LREM', list, direction * edited.count, PLACEHOLDER)
  end
end

-- Return a job's record, or nil if the job has changed. `seen` is the digest of the record, or its state and the
-- fingerprint of its message. With an empty `ref`, it is a message behind `ahead` others in Kombu's list. That leaves
-- the list, and gets a record without a place.
function edits.find(queue, priority, ahead, ref, seen)
  if ref == '' then
    local is_taken = take_message(keys.kombu_list(queue, priority), ahead, seen)
    return is_taken and jobs.create(queue, priority, seen, messages.decode(seen)) or nil
  end
  local job = jobs.get(ref)
  if not job then
    return nil
  elseif seen:find(' ', 1, true) then
    return seen == job.state .. ' ' .. messages.get_fingerprint(jobs.get_message(job)) and job or nil
  end
  return seen == jobs.get_digest(job) and job or nil
end

return edits
