-- End reservations, and return their messages to the queue. A script first stores the message in its new position, and
-- then calls release().
local call = require('commands').call
local fair_share = require('fair_share')
local ids = require('ids')
local keys = require('keys')
local limits = require('limits')
local queues = require('queues')
local reservations = require('reservations')
local subqueues = require('subqueues')
local wait_lists = require_lazily('wait_lists')

local settlement = {}

-- One in this many jobs that do not start is still charged to its tenant. Otherwise a tenant with a huge number of
-- scheduled, throttled or expired jobs would keep its turn until the slots had worked through all of them.
local UNSTARTED_JOBS_PER_TURN = 100

-- Give a tenant back the turn that a fetch charged, in the queue and on the wait list of the job's task limit. Clears
-- `reservation.stride`, so that release() does not refund or charge it again.
local function refund_turn(reservation)
  local queue, priority, stride = reservation.queue, reservation.priority, reservation.stride
  local tenant, throttled_by = ids.parse_subqueue(reservation.subqueue)
  fair_share.adjust(queue, priority, tenant, -stride)
  if throttled_by then
    wait_lists.shift(queue, priority, reservation.subqueue, -1)
  end
  reservation.stride = nil
end

-- Release a reserved job's limits and its hold on a single-active queue, and settle its tenant's charge.
local function release_holds(reservation, started)
  if reservation.stride and not started then
    if call('HINCRBY', keys.state(reservation.queue), 'unstarted', 1) % UNSTARTED_JOBS_PER_TURN ~= 0 then
      refund_turn(reservation)
    end
  end
  if reservation.fencing_token then
    require('locks').clear_active_job(reservation.queue)
  end
  for _, limit_id in ipairs(reservation.limits or {}) do
    limits.release(limit_id, reservation, not started and ((reservation.costs or {})[limit_id] or 1))
  end
end

-- Delete a reservation and its message, and release its limits and its hold on a single-active queue. A job that has
-- not `started` is refunded to its rate limits and to its tenant's share (but see UNSTARTED_JOBS_PER_TURN). A started
-- job is charged for its run time if the queue shares by time. The caller must call limits.finish() to unblock waiters.
function settlement.release(reservation, started)
  local worker_id, slot = reservations.parse_tag(reservation.tag)
  if reservation.unique then
    require('unique').on_settled(reservation)
  end
  reservations.delete_message(reservation.tag)
  call('HDEL', keys.worker(worker_id), slot)
  release_holds(reservation, started)
  if reservation.detached and reservation.ordered then
    local tenant = ids.parse_subqueue(reservation.subqueue)
    subqueues.resume_sequence(reservation.queue, reservation.priority, tenant, reservation.tag)
  end
end

-- Release everything that a started job holds, including its unique key, but keep the reservation and the message. The
-- job then holds up no other, and its slot can still record the outcome. Only a sequence that stops at a failure waits
-- for that outcome. The caller must call limits.finish().
function settlement.detach(reservation)
  require('unique').finish(reservation, true)
  release_holds(reservation, true)
  local is_awaited = subqueues.stops_at_failure(reservation) or nil
  if is_awaited then
    local tenant = ids.parse_subqueue(reservation.subqueue)
    subqueues.stop_sequence(reservation.queue, reservation.priority, tenant, reservation.tag)
  end
  reservations.save({
    tag = reservation.tag,
    queue = reservation.queue,
    priority = reservation.priority,
    subqueue = reservation.subqueue,
    unique = reservation.unique,
    digest = reservation.digest,
    checkpoint = reservation.checkpoint,
    ordered = is_awaited,
    detached = true,
  })
end

-- Add a reserved message to its tenant's throttled subqueue for a limit: at the front if it came from there. The caller
-- must still release the reservation.
function settlement.throttle(reservation, message, limit_id)
  local subqueue = ids.throttled_subqueue(ids.parse_subqueue(reservation.subqueue), limit_id)
  local placement = { front = subqueue == reservation.subqueue, due = reservation.due, weight = reservation.weight }
  subqueues.push(reservation.queue, reservation.priority, subqueue, message, placement)
end

-- Make a reserved message the first that waits for a limit, in its queue and priority. The caller must still release
-- the reservation.
function settlement.throttle_first(reservation, message, limit_id)
  local queue, priority = reservation.queue, reservation.priority
  local subqueue = ids.throttled_subqueue(ids.parse_subqueue(reservation.subqueue), limit_id)
  subqueues.push(queue, priority, subqueue, message, { front = true, due = true, weight = reservation.weight })
  wait_lists.move_to_front(queue, priority, subqueue)
end

-- If a reserved job has stopped halfway and has permits, let it wait with them before its tenant's backlog, at least
-- until `until_ms` if that is given. Returns whether it has. The caller must still release the reservation.
function settlement.suspend(reservation, message, until_ms)
  local subqueue = reservation.has_state and require('permits').keep(reservation)
  if subqueue then
    if until_ms then
      require('limit_rules').pause(select(2, ids.parse_subqueue(subqueue)), until_ms)
    end
    local placement = { due = true, weight = reservation.weight }
    subqueues.push(reservation.queue, reservation.priority, subqueue, message, placement)
  end
  return subqueue and true
end

-- Put a reserved message before the backlog of its tenant and priority. Unless `keep_charge` is set, refund the
-- tenant's turn. The caller must still release the reservation.
function settlement.requeue_front(reservation, message, keep_charge)
  if settlement.suspend(reservation, message) then
    return
  end
  local queue, priority, subqueue = reservation.queue, reservation.priority, reservation.subqueue
  local options = queues.get_options(queue) or {}
  if not subqueue and (options.tenant_header or fair_share.get_score(queue, priority, ids.NO_TENANT)) then
    -- The job came from Kombu's list, but the backlog is in subqueues by now.
    subqueue = require('messages').read_headers(message, options)
  end
  if not subqueue then
    subqueues.push_to_kombu(queue, priority, message, true)
    return
  end
  subqueues.push(queue, priority, subqueue, message, { front = true, due = true, weight = reservation.weight })
  fair_share.mark_activated(queue)
  if reservation.stride and not keep_charge then
    refund_turn(reservation)
  end
end

return settlement
