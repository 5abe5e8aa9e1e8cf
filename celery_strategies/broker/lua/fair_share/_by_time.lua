-- Sharing by time, the third rule of fair share: a long job costs its tenant more than a short one.
--
-- The stride is the job's run time in seconds, divided by the weight. A fetch charges the tenant's mean run time, and
-- the job's end corrects that to the real one.
--
-- A tenant that has been quiet also has *credit*: it may start up to 16 average jobs before the virtual time. Suppose
-- that all jobs take a second, the virtual time is 100, and acme has a backlog with its next turn at 101:
--
--   * bolt, quiet for an hour, publishes 20 jobs. It starts from 100 - 16, so its jobs get the turns 85, 86 and so on.
--   * 17 of them go before acme's, up to turn 101. Then bolt's credit is spent, and the two tenants alternate.
--   * If bolt had published only 3 jobs, its last turn would be 87. Its next job would go on from there, at 88. The
--     credit is whole again once acme's jobs have moved the virtual time to 103.
--
-- A job is *free* if no other tenant waits when it ends. Its tenant gets the turn back, so using idle slots spends no
-- credit. This is decided at the job's end, because another tenant may arrive while it runs.
local run_times = require('run_times')
local tenants = require('tenants')
local turns = require('turns')

local TIE_RANGE = constants.TIE_RANGE

local by_time = {}

-- Return the stride of a job that takes `run_time_ms`, which defaults to its tenant's mean.
function by_time.compute_stride(state, run_time_ms)
  local times = run_times.get(state)
  local expected_ms = times.tenant_mean or times.queue_mean or constants.DEFAULT_RUN_TIME_MS
  return turns.compute_stride(state, (run_time_ms or expected_ms) / 1000)
end

-- Return the virtual time that a number of average `jobs` take.
local function get_span(state, jobs)
  local mean_stride = run_times.get(state).mean_stride or 0
  return TIE_RANGE * math.ceil(jobs * mean_stride / TIE_RANGE)
end

-- Return a tenant's whole credit, in virtual time.
function by_time.get_credit(state)
  return get_span(state, constants.CREDIT_JOBS)
end

-- Return the finish time of a tenant that arrives now with `count` running jobs. It goes on from its last turn, as far
-- as its credit reaches. The second result says whether the tenant is *quiet*: it runs nothing, and has all its credit.
function by_time.get_first_finish_time(state, count)
  local times = run_times.get(state)
  -- Until a job has ended, there is no mean. A credit of one stride keeps a new tenant ahead of those already served.
  local credit = times.queue_mean and by_time.get_credit(state) or by_time.compute_stride(state)
  local latest = turns.get_start(state)
  local earliest = math.max(0, latest - credit)
  local start = math.max(earliest, math.min(latest, times.last_turn or 0))
  local run_time_ms = nil
  if count == 0 and times.queue_mean then
    -- The mean of a tenant without a running job may be that of one long job, days ago.
    run_time_ms = math.min(times.tenant_mean or times.queue_mean, constants.MAX_FIRST_ESTIMATE * times.queue_mean)
  end
  local is_quiet = count == 0 and start == earliest
  return turns.get_first_finish_time(state, start, by_time.compute_stride(state, run_time_ms)), is_quiet
end

-- Store `finish_time` as a tenant's last turn. This sets `previous_turn` of the `turn` to the one before, if there is
-- one. The reservation must keep that value, so that refund() can restore it.
function by_time.record_turn(turn, finish_time)
  local times = run_times.get(turn)
  if (times.last_turn or 0) > 0 then
    turn.previous_turn = ('%.0f'):format(times.last_turn) -- JSON would round a number.
  end
  run_times.save(turn.queue, times.field, finish_time - finish_time % TIE_RANGE)
end

-- Advance the virtual time a little for a tenant that has no more waiting jobs. Jobs on credit do not advance it, so
-- without this, a stream of new tenants would starve the others.
function by_time.record_departure(state)
  turns.set_virtual_time(state, state.virtual_time + get_span(state, 1 / constants.VISITS_PER_TURN))
end

-- Return the last turn that a tenant would have if a job had never been fetched. This restores the earlier value.
-- Subtracting the stride would leave a quiet tenant at the start of its credit as it was at the fetch. If the credit
-- grew later, the tenant would seem to have spent the difference.
local function get_refunded_turn(state, reservation)
  return math.min(run_times.get(state).last_turn or 0, tonumber(reservation.previous_turn) or 0)
end

-- Give a tenant back the credit that the fetch of a job has spent.
function by_time.refund(state, reservation)
  run_times.save(state.queue, run_times.get(state).field, get_refunded_turn(state, reservation))
end

-- Record the end of a free job. The virtual time advances a little. Otherwise spent credit would not return until the
-- queue is busy again. If the tenant has a backlog, it gets the turn of a tenant that has just arrived. It then takes
-- turns with the next newcomer, instead of waiting for that tenant's whole credit.
function by_time.end_free_job(state, reservation)
  turns.set_virtual_time(state, state.virtual_time + get_span(state, constants.CREDIT_PER_FREE_JOB))
  local run_time_ms = run_times.measure_ms(reservation)
  local stride = by_time.compute_stride(state, run_time_ms)
  run_times.record(state, reservation, run_time_ms, stride, get_refunded_turn(state, reservation), true)
  if tenants.get_finish_time(state) then
    local count = tenants.count_running(state)
    tenants.place(state, by_time.get_first_finish_time(state, count), count)
  end
end

return by_time
