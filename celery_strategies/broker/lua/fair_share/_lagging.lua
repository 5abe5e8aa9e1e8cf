-- Let a job that has fallen behind at a task's limit start *out of turn*, even if its tenant is passed over.
--
-- A job that waits for a task's limit is *lagging* if waiters behind it have had that limit, while its tenant holds
-- none of it. When the limit has room again, the job starts next. Otherwise a tenant that fills its share with other
-- jobs would never get the limit. _wait_lists.lua tells which jobs are lagging.
local reservations = require('reservations')
local tenants = require('tenants')

local lagging = {}

-- Return the field of the queue's state hash with the delivery tag of a tenant's job that has started out of turn.
local function out_of_turn_field(tenant)
  return 'out_of_turn:' .. tenant
end

-- Mark a subqueue that a task's limit has unblocked as lagging, so that it starts the priority's next job. A priority
-- has at most one such subqueue. A later one does not replace it, because later waiters could then take its slot every
-- time.
function lagging.mark(queue, priority, subqueue)
  call('HSETNX', keys.state(queue), 'lagging:' .. priority, subqueue)
end

-- Undo mark(), if this subqueue is the marked one.
function lagging.clear(queue, priority, subqueue)
  if call('HGET', keys.state(queue), 'lagging:' .. priority) == subqueue then
    call('HDEL', keys.state(queue), 'lagging:' .. priority)
  end
end

-- Return the turn of a lagging subqueue's tenant, if that can still be served. Either way, it is no longer lagging.
function lagging.take_turn(queue, priority, subqueue)
  lagging.clear(queue, priority, subqueue)
  local state = tenants.get_state(queue, priority, (ids.parse_subqueue(subqueue)))
  state.finish_time = tenants.get_finish_time(state)
  state.count = tenants.count_running(state)
  state.subqueue = subqueue
  local is_unblocked = call('ZSCORE', keys.unblocked(queue, priority, state.tenant), subqueue)
  -- A tenant runs only one job out of turn at a time, however many limits it waits for. Its load does not count here.
  -- A tenant that uses the slots which others leave idle always has a high load, and would never get such a turn.
  local tag = call('HGET', keys.state(queue), out_of_turn_field(state.tenant))
  local runs_another = tag and reservations.find(tag)
  local may_start = state.finish_time and is_unblocked and not runs_another
  return may_start and state
end

-- Note that the job of a `turn` from take_turn() has started.
function lagging.record_start(turn, tag)
  call('HSET', keys.state(turn.queue), out_of_turn_field(turn.tenant), tag)
end

-- Note that a tenant's job which has started out of turn has ended.
function lagging.record_end(state)
  call('HDEL', keys.state(state.queue), out_of_turn_field(state.tenant))
end

return lagging
