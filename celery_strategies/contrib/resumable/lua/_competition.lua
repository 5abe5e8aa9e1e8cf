-- Let a running job compete for its own slot under the rules of fair share, as if it were waiting. _preemption.lua
-- makes the job yield if it loses.
local fair_share = require('fair_share')
local loads = require('loads')
local reservations = require('reservations')
local run_times = require('run_times')
local running = require('running')
local subqueues = require('subqueues')
local tenants = require('tenants')
local turns = require('turns')

local competition = {}

-- Return the turn (see tenants.build_turn) that the tenant of a running job would have if that job waited.
local function build_running_turn(reservation)
  local tenant = ids.parse_subqueue(reservation.subqueue)
  local turn = tenants.get_state(reservation.queue, reservation.priority, tenant, reservation.weight)
  turn.finish_time = tenants.get_finish_time(turn) or fair_share.get_first_finish_time(turn)
  turn.count = tenants.count_running(turn) - 1
  if reservation.share_by_time and reservation.stride then -- As fair_share.end_job() would do at a yield.
    local stride = fair_share.compute_stride(turn, run_times.measure_ms(reservation))
    turn.finish_time = turn.finish_time + stride - reservation.stride
  end
  return turn
end

-- Return whether a running job is exempt, and would be chosen as exempt again if it waited. `own` is the turn that it
-- would then have, and `turn` is that of its rival.
local function stays_exempt(reservation, own, turn)
  if own.exempt_tag ~= reservation.tag or own.finish_time >= turn.finish_time then
    return false
  elseif running.count_queue(own.queue) <= constants.MIN_RUNNING_FOR_EXEMPTION then
    return false
  end
  local job = reservations.get_job(reservation) or {}
  return loads.is_older(tonumber(job.arrival), subqueues.get_next_arrival(turn.queue, turn.priority, turn.tenant))
end

-- Decide whether a running job should yield to the `turn` from loads.peek(), by treating the job as if it waited.
-- Returns true if that turn would go first. Otherwise the second result says why the job keeps its slot: true if its
-- tenant has an earlier turn than some other waiting tenant, and false if the others are passed over or none waits.
function competition.loses(reservation, turn)
  local own = build_running_turn(reservation)
  if turn.tenant == own.tenant then
    return false, call('ZCOUNT', keys.subqueues(own.queue, own.priority), '-inf', '(inf') > 1
  elseif loads.is_passed_over(own.count / own.weight, (turn.count + 1) / turn.weight) then
    return not stays_exempt(reservation, own, turn), true
  elseif loads.is_passed_over(turn.count / turn.weight, (own.count + 1) / own.weight) then
    return false, false
  end
  return turn.finish_time <= own.finish_time, true
end

-- Charge the tenant of a running job one more turn, for a time slice. Not for a queue that shares by time.
function competition.charge_time_slice(reservation)
  local turn = build_running_turn(reservation)
  turns.advance(turn)
  tenants.reposition(turn, fair_share.compute_stride(turn))
end

return competition
