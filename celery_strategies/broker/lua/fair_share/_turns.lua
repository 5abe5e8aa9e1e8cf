-- Turns and weights, the first rule of fair share: a tenant with twice the weight gets twice as many turns.
--
-- Turns follow self-clocked fair queueing (S. J. Golestani, 1994). In each priority of a queue, each waiting tenant has
-- a *finish time*, which is the place of its next job in line. The tenant with the lowest goes next, and its finish
-- time becomes the priority's *virtual time*. Each job adds a *stride* to its tenant's finish time. The stride is 1 at
-- weight 1, and 1/2 at weight 2. For example, acme has weight 2, bolt has weight 1, and both have a backlog:
--
--   virtual time   acme   bolt   next job
--   0              0.5    1      acme
--   0.5            1      1      acme, which wins a tie because it came first
--   1              1.5    1      bolt
--   1              1.5    2      acme
--   1.5            2      2      acme
--
-- A tenant that arrives now gets a finish time of one stride after the virtual time, which is 2.5 at weight 1. So it
-- waits for one round of turns, however long the backlogs are. Redis stores these times as large integers: see
-- TURN_UNITS in constants.py.
--
-- This module computes the times. _tenants.lua reads a tenant's weight, and keeps the tenants sorted by finish time.
-- loads.peek() takes the first of them, unless the next rule passes that tenant over.
local tenants = require('tenants')

local TIE_RANGE = constants.TIE_RANGE

local turns = {
  -- The stride of one job at weight 1.
  DEFAULT_STRIDE = constants.TURN_UNITS * TIE_RANGE,
}

-- Return a tenant's weight, as a number: an operator's override, else the header of its newest message, else 1.
-- For a running job, `known_header` is the `weight` of its reservation.
function turns.get_weight(queue, priority, tenant, known_header)
  return tonumber(tenants.get_state(queue, priority, tenant, known_header).weight)
end

-- Store the weight header of a tenant's message, and return whether that has changed it. With `if_absent`, keep a
-- weight from a newer message.
function turns.store_weight(state, weight, if_absent)
  if state.header == weight or (if_absent and state.header) then
    return false
  end
  call('HSET', keys.state(state.queue), tenants.weight_field(state.priority, state.tenant), weight)
  return true
end

-- Return what a job adds to its tenant's finish time: its `size` divided by the tenant's weight. When sharing by jobs,
-- every job has the size 1.
function turns.compute_stride(state, size)
  return TIE_RANGE * math.max(1, math.floor(constants.TURN_UNITS * size / state.weight + 0.5))
end

-- Return the time from which a tenant that arrives now starts. That is just before the virtual time, so that the tenant
-- wins a tie with one that was served.
function turns.get_start(state)
  return math.max(0, state.virtual_time - TIE_RANGE)
end

-- Return the finish time of a tenant that arrives now: one stride after `start`. Its lowest digits count the tenants
-- that are listed already, so those win a tie.
function turns.get_first_finish_time(state, start, stride)
  local listed = call('ZCARD', keys.subqueues(state.queue, state.priority))
  return start + stride + math.min(listed, TIE_RANGE - 1)
end

-- Store a priority's virtual time.
function turns.set_virtual_time(state, time)
  state.virtual_time = time
  call('HSET', keys.state(state.queue), 'time:' .. state.priority, time)
end

-- Move the virtual time to the finish time of a turn that is served. The virtual time never goes back.
function turns.advance(turn)
  if turn.finish_time > turn.virtual_time then
    turns.set_virtual_time(turn, turn.finish_time - turn.finish_time % TIE_RANGE)
  end
end

return turns
