-- Find the very job that an operator's command has read. Its reference alone is not enough: when a job ends, the next
-- one with that task id gets the same reference.
local jobs = require('jobs')
local messages = require('messages')

local edits = {}

-- Return a job's record, or nil if the job has changed. `seen` is the digest of the record, or its state and the digest
-- of its message. With an empty `ref`, it is a message, which leaves Kombu's list and gets a record without a place.
function edits.find(queue, priority, ref, seen)
  if ref == '' then
    local is_removed = commands.call_list('LREM', keys.kombu_list(queue, priority), -1, seen) == 1
    return is_removed and jobs.create(queue, priority, seen, messages.decode(seen)) or nil
  end
  local job = jobs.get(ref)
  if job and (seen == job.state .. ' ' .. redis.sha1hex(jobs.get_message(job)) or seen == jobs.get_digest(job)) then
    return job
  end
end

return edits
