-- How busy a queue is for the strategy least_busy. strategies.py has the twin of this module.
--
-- That is the number of its running jobs on all workers. But a few long jobs would then shut their queue out for as
-- long as another had a backlog. So a queue that was passed over counts only its *demand*, if that is lower: the
-- running jobs of its next tenant, plus the slots that it would hold at its present pace (Little's law). If that
-- tenant's jobs take 2 s, and the queue's last start was 1 s ago, that is 2 slots. After more than 2 s, it is none.
--
-- A job that starts by such a discount *borrows* its slot. Jobs without a tenant are strangers to each other, and count
-- only the slots that they have borrowed since a job of the queue last ended.
local call = require('commands').call
local clock = require('clock')
local fair_share = require('fair_share')
local ids = require('ids')
local keys = require('keys')

local least_busy = {}

-- Return the demand of a queue, or infinity if it has no job to start. The arguments are as for dequeue.peek().
function least_busy.get_demand(reservation, queue, priorities)
  for priority in priorities:gmatch('%d') do
    local turn = require('dequeue').peek(reservation, queue, priority)
    if turn then
      local tenant = turn == true and ids.NO_TENANT or turn.tenant
      local fields = { tenant, ids.ALL_TENANTS, constants.STARTED_AT_FIELD, constants.BORROWED_FIELD }
      local own_mean, queue_mean, started_at, borrowed = unpack(call('HMGET', keys.run_times(queue), unpack(fields)))
      local pause_ms = math.max(1, math.abs(clock.now_ms - (started_at or 0)))
      local own = tenant == ids.NO_TENANT and (borrowed or 0) or turn.count
      return own + math.floor((own_mean or queue_mean or constants.DEFAULT_RUN_TIME_MS) / pause_ms), pause_ms
    end
  end
  return math.huge
end

-- Note that a worker with several queues has reserved a job, so that its start and its run time are known.
function least_busy.record_start(reservation, is_borrowed)
  reservation.is_timed, reservation.is_borrowed = true, is_borrowed or nil
  fair_share.save_usage(reservation.queue, constants.STARTED_AT_FIELD, clock.now_ms)
  if is_borrowed and ids.parse_subqueue(reservation.subqueue) == ids.NO_TENANT then
    call('HINCRBY', keys.run_times(reservation.queue), constants.BORROWED_FIELD, '1')
  end
end

return least_busy
