-- FIFO groups. A group is a tenant with a concurrency limit of 1. Celery publishes a retry as a new message, so the
-- group is paused until that message has arrived and is due.
local clock = require('clock')
local ids = require('ids')
local limit_rules = require('limit_rules')
local queues = require('queues')

local groups = {
  -- How long a group waits for the message of a retry to be classified.
  RETRY_ARRIVAL_TIMEOUT_MS = 10000,
}

-- Return the limit id of a reserved job's group and the queue's options, or nil if the queue has no groups.
function groups.find(reservation)
  local options = reservation.subqueue and queues.get_options(reservation.queue)
  if options and options.ordered then
    return ids.tenant_limit(reservation.queue, (ids.parse_subqueue(reservation.subqueue))), options
  end
end

-- Pause a group for `delay_ms`, unless it is already paused for longer.
function groups.pause_for_retry(limit_id, delay_ms)
  limit_rules.pause(limit_id, math.max(clock.now_ms + delay_ms, limit_rules.get_paused_until(limit_id)))
end

-- Resume a group whose retry has arrived. A pause longer than the arrival timeout has another cause, and stays.
function groups.resume_after_retry(limit_id)
  if limit_rules.get_paused_until(limit_id) <= clock.now_ms + groups.RETRY_ARRIVAL_TIMEOUT_MS then
    limit_rules.resume(limit_id)
  end
end

return groups
