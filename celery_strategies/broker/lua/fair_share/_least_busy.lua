-- How busy a queue is for the strategy least_busy. simulation/worker.py is the twin of this module.
--
-- That is the number of its running jobs on all workers. But a few long jobs would then shut their queue out for as
-- long as another had a backlog. So a queue counts only its *demand*, if that is lower: the running jobs of its next
-- tenant, plus the slots that it would hold at its present pace (Little's law). If its next job should take 2 s, and
-- its last start was 1 s ago, that is 2 slots. After more than 2 s, it is none.
--
-- The next job should take as long as its tenant's mean, or the queue's recent run time if that is longer. So a fan-out
-- of long jobs is recognized even if its tenants have only run short ones before.
--
-- A job that starts because of the demand *borrows* its slot. For jobs without a tenant, the demand has the slots that
-- they have borrowed since a job of the queue last ended, in place of all their running jobs.
local call = require('commands').call
local clock = require('clock')
local fair_share = require('fair_share')
local ids = require('ids')
local keys = require('keys')

local least_busy = {}

-- Return the running jobs of a turn's tenant, or 0 if the worker of a delivery tag has several slots and runs none of
-- them. The queue's other workers may be stuck in those jobs.
local function count_own(turn, tag)
  local limit_id, worker_id = ids.tenant_limit(turn.queue, turn.tenant), require('reservations').parse_tag(tag)
  local is_elsewhere = turn.count > 0 and require('running').count_tenant(limit_id, turn.tenant, worker_id) == 0
  if is_elsewhere and tonumber(call('HGET', keys.worker(worker_id), 'slots') or 0) > 1 then
    return 0
  end
  return turn.count
end

-- Return the `count` of a queue's running jobs, or its demand if that is lower and the queue has started nothing for
-- `min_gap_ms`. `priorities` is a string of digits, and `reservation` is as for dequeue.peek().
function least_busy.discount(count, queue, priorities, reservation, min_gap_ms)
  local key = keys.run_times(queue)
  local recent, started_at, borrowed =
    unpack(call('HMGET', key, constants.RECENT_FIELD, constants.STARTED_AT_FIELD, constants.BORROWED_FIELD))
  local gap_ms = math.max(1, math.abs(clock.now_ms - (started_at or 0)))
  recent = recent or constants.DEFAULT_RUN_TIME_MS
  if gap_ms < min_gap_ms or recent / gap_ms >= count then
    return count
  end
  for priority in priorities:gmatch('%d') do
    local turn = require('dequeue').peek(reservation, queue, priority)
    if turn then
      local tenant = turn == true and ids.NO_TENANT or turn.tenant
      local own = tenant == ids.NO_TENANT and (borrowed or 0) or count_own(turn, reservation.tag)
      return math.min(count, own + math.floor(math.max(recent, call('HGET', key, tenant) or 0) / gap_ms))
    end
  end
  return count
end

-- Note that a worker with several queues has reserved a job, and have fair_share.end_job() record its run time.
function least_busy.record_start(reservation, is_borrowed)
  reservation.is_timed, reservation.is_borrowed = true, is_borrowed or nil
  fair_share.save_usage(reservation.queue, constants.STARTED_AT_FIELD, clock.now_ms)
  if is_borrowed and ids.parse_subqueue(reservation.subqueue) == ids.NO_TENANT then
    call('HINCRBY', keys.run_times(reservation.queue), constants.BORROWED_FIELD, '1')
  end
end

return least_busy
