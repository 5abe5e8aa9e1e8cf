-- Suspend limits for some time, and make a running job the first that waits for them. Without limits, suspend its task.
-- ARGV: prefix, delivery tag, message, delay (ms), stats entry (see _stats.lua), task name (optional), limit id, ...
--   With a task name, the one limit is that of the task's pause: see pause.lua.
-- Returns: 1, or 0 if the reservation had ended
-- Safe to repeat: the second call finds no reservation.
local call = require('commands').call
local clock = require('clock')
local keys = require('keys')
local limit_rules = require('limit_rules')
local limits = require('limits')
local reservations = require('reservations')
local settlement = require('settlement')
local stats = require('stats')

local reservation, message, stats_entry, task = reservations.find(ARGV[2]), ARGV[3], ARGV[5], ARGV[6]
local FIRST_LIMIT_ARGUMENT = 7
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
if reservations.get_message(reservation) and not settlement.suspend(reservation, message) then
  require('unique').retake(reservation, message)
  settlement.throttle_first(reservation, message, ARGV[FIRST_LIMIT_ARGUMENT])
end
stats.record(reservation.queue, stats_entry)
settlement.release(reservation, true)
limits.finish()
return 1
