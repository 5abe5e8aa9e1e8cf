-- Look at the waiting jobs of a queue as a whole, or delete them.
local hooks = require('hooks')
local jobs = require('jobs')
local limits = require('limits')
local loads = require('loads')
local queues = require('queues')
local scheduled = require_lazily('scheduled')
local subqueues = require_lazily('subqueues')

local backlog = {}

-- Return the message that a free slot would probably fetch next, or nil if the queue is empty, paused or at its limit.
-- `priorities` is a string of digits.
function backlog.peek(queue, priorities)
  local lists = {}
  for priority in priorities:gmatch('%d') do
    table.insert(lists, keys.kombu_list(queue, priority))
    table.insert(lists, keys.subqueues(queue, priority))
  end
  if call('EXISTS', unpack(lists)) == 0 or not limits.get_state(ids.queue_limit(queue)).has_capacity then
    return nil
  end
  for priority in priorities:gmatch('%d') do
    local turn = loads.peek(queue, priority)
    local subqueue = turn and subqueues.select_next(queue, priority, turn.tenant, queues.get_options(queue) or {})
    local ref = subqueue and call('ZRANGE', keys.jobs(queue, priority, subqueue), '0', '0')[1]
    local message = ref and jobs.get_message({ ref = ref })
    message = message or commands.call_list('LINDEX', keys.kombu_list(queue, priority), -1)
    if message then
      return message
    end
  end
end

-- Delete a job that has left its place.
local function delete(job)
  hooks.notify('on_deleted', job)
  jobs.delete(job.ref)
end

-- Delete Kombu's lists of a queue's `priorities` (a string of digits), and up to `batch_size` of its scheduled jobs and
-- the jobs in its subqueues. Returns the number of jobs deleted.
function backlog.delete_batch(queue, priorities, batch_size)
  local listed = 0
  local count = scheduled.drain(queue, math.huge, batch_size, delete)
  for priority = 0, constants.LAST_PRIORITY do
    local list = keys.kombu_list(queue, priority)
    local length = priorities:find(priority) and commands.call_list('LLEN', list)
    if length then
      listed = listed + length
      commands.call_list('UNLINK', list)
    end
    while count < batch_size do
      -- From the end, where the throttled subqueues are: a tenant stays listed while one of them is unblocked.
      local subqueue = call('ZREVRANGE', keys.subqueues(queue, priority), '0', '0')[1]
      if not subqueue then
        break
      end
      local job = subqueues.pop(queue, priority, subqueue)
      if job then
        delete(job)
      end
      count = count + 1
      subqueues.unlist_if_empty(queue, priority, subqueue)
    end
  end
  return listed + count
end

return backlog
