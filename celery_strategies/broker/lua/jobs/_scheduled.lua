-- The jobs that wait for their ETA. Their times are on the workers' clocks, which define an ETA in Celery. A step of
-- the Redis clock does not affect them.
local budget = require('budget')
local jobs = require('jobs')

local scheduled = {}

-- Make a job wait until a Unix time in milliseconds.
function scheduled.add(job, due_ms)
  job.tag = nil
  jobs.file(job, models.RecordState.SCHEDULED, tonumber(due_ms))
end

-- Remove up to `batch_size` jobs that are due by `until_ms`, earliest first, and pass each to `place`. Returns the
-- number removed, and the due time (ms) of the next job: math.huge if there is none, nil if the batch or the byte
-- budget ran out first.
function scheduled.drain(queue, until_ms, batch_size, place)
  local key = keys.scheduled(queue)
  local count = 0
  while count < batch_size and budget.has_remaining() do
    local member = call('ZRANGE', key, '0', '0')[1]
    if not member then
      return count, math.huge
    end
    local due_ms, ref = jobs.parse_member(member)
    if due_ms > until_ms then
      return count, due_ms
    end
    local job = jobs.resolve(ref, queue, 0)
    if job and job.member == member then
      jobs.unfile(job)
      place(job)
    else -- Keys were changed from outside.
      call('ZREM', key, member)
      if not job then
        jobs.count_lost(queue)
      elseif not job.state then
        place(job)
      end
    end
    count = count + 1
  end
  return count
end

return scheduled
