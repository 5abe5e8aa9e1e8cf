-- Suspend limits for some time, and make a running job the first that waits for them. Without limits, suspend its task.
-- ARGV: prefix, delivery tag, the record's new `properties`, delay (ms), stats entry (see _stats.lua), 1 if the job
--   will start over, task name (optional), limit id, ...
--   With a task name, the one limit is that of the task's pause: see pause.lua.
-- Returns: 1, or 0 if the reservation had ended
-- Safe to repeat: the second call finds no reservation.
local hooks = require('hooks')
local limit_rules = require('limit_rules')
local reservations = require('reservations')
local runs = require('runs')
local settlement = require('settlement')
local stats = require('stats')

local reservation = reservations.find(ARGV[2])
local stats_entry = ARGV[5]
local task = ARGV[7]
local FIRST_LIMIT_ARGUMENT = 8
if not reservation then
  return 0
end
local until_ms = math.ceil(clock.precise_ms + ARGV[4])
for i = FIRST_LIMIT_ARGUMENT, #ARGV do
  limit_rules.back_off(ARGV[i], until_ms)
end
if task ~= '' then
  call('ZADD', keys.paused_tasks, 'GT', until_ms, task)
end
local job = reservations.get_job(reservation)
if job then
  job.properties = ARGV[3]
  runs.add(job, models.RunOutcome.BACKED_OFF)
end
if job and not (settlement.hand_over(job) or settlement.suspend(reservation, job)) then
  if ARGV[6] == '1' then
    hooks.notify('on_restarting', job)
  end
  settlement.throttle_first(reservation, job, ARGV[FIRST_LIMIT_ARGUMENT])
end
stats.record(reservation.queue, stats_entry)
settlement.release(reservation, true)
return 1
