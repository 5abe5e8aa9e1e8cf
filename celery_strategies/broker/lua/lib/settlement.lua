-- End reservations, and return their messages to the queue.
local clock = require('clock')
local fair_share = require('fair_share')
local ids = require('ids')
local keys = require('keys')
local limits = require('limits')
local queues = require('queues')
local reservations = require('reservations')

local settlement = {}

-- Delete a reservation and its message, and release its limits and its hold on a single-active queue. A job that has
-- not `started` is refunded to rate limits, and is not charged run time.
function settlement.release(reservation, started)
  local worker_id, slot = reservations.parse_tag(reservation.tag)
  reservations.delete_message(reservation.tag)
  redis.call('HDEL', keys.worker(worker_id), slot)
  if reservation.share_by_time and started then
    fair_share.charge_run_time(reservation)
  end
  if reservation.fencing_token then
    require('locks').clear_active_job(reservation.queue)
  end
  for _, limit_id in ipairs(reservation.limits or {}) do
    limits.release(limit_id, not started)
  end
end

-- Add a reserved message to its tenant's throttled subqueue for a task limit: at the back, or with `to_front` at the
-- front of both the subqueue and the limit's wait list.
function settlement.throttle(reservation, message, limit_id, to_front)
  local queue, priority = reservation.queue, reservation.priority
  local subqueue = ids.throttled_subqueue(ids.parse_subqueue(reservation.subqueue), limit_id)
  queues.enable_subqueues(queue)
  redis.call(to_front and 'RPUSH' or 'LPUSH', keys.jobs(queue, priority, subqueue), message)
  fair_share.adjust_size(queue, 1)
  if to_front or not redis.call('ZSCORE', keys.subqueues(queue, priority), subqueue) then
    limits.block_subqueue(limit_id, queue, priority, subqueue, to_front and 0 or clock.precise_ms)
  end
end

-- Put a message at the front of its tenant's subqueue, and refund the virtual time that its fetch cost the tenant.
local function return_to_tenant(queue, priority, tenant, message)
  local index = keys.subqueues(queue, priority)
  redis.call('RPUSH', keys.jobs(queue, priority, tenant), message)
  fair_share.adjust_size(queue, 1)
  local virtual_time, cost = fair_share.get_time_and_cost(queue, priority, tenant)
  local finish_time = redis.call('ZSCORE', index, tenant) or virtual_time + cost
  if finish_time ~= fair_share.BLOCKED then
    redis.call('ZADD', index, finish_time - cost, tenant)
    fair_share.activated_queues[queue] = true
  end
end

-- Put a reserved message at the front of the subqueue or Kombu list from which it was fetched.
function settlement.requeue_front(reservation, message)
  local queue, priority = reservation.queue, reservation.priority
  local tenant, throttled_by = ids.parse_subqueue(reservation.subqueue)
  if throttled_by then
    settlement.throttle(reservation, message, throttled_by, true)
  elseif reservation.subqueue and (queues.get_options(queue) or {}).tenant_header then
    return_to_tenant(queue, priority, tenant, message)
  else
    redis.call('RPUSH', keys.kombu_list(queue, priority), message)
  end
end

return settlement
