-- Delete the jobs of a queue that are not running.
local commands = require('commands')
local hooks = require('hooks')
local jobs = require('jobs')
local keys = require('keys')
local scheduled = require('scheduled')
local subqueues = require('subqueues')

local backlog = {}

-- Delete a job that has left its place.
local function delete(job)
  hooks.notify('on_deleted', job)
  jobs.delete(job.ref)
end

-- Delete Kombu's lists of a queue's `priorities` (a string of digits), and up to `batch_size` of its scheduled jobs and
-- the jobs in its subqueues. Returns the number of jobs deleted.
function backlog.delete_batch(queue, priorities, batch_size)
  local listed, count = 0, scheduled.drain(queue, math.huge, batch_size, delete)
  for priority = 0, constants.LAST_PRIORITY do
    local list = keys.kombu_list(queue, priority)
    local length = priorities:find(priority) and commands.call_list('LLEN', list)
    if length then
      listed = listed + length
      commands.call_list('UNLINK', list)
    end
    while count < batch_size do
      -- From the end, where the throttled subqueues are: a tenant stays listed while one of them is unblocked.
      local subqueue = commands.call('ZREVRANGE', keys.subqueues(queue, priority), '0', '0')[1]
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
