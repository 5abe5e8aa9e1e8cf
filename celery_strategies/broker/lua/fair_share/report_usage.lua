-- Append a worker's usage reports, and the counts since the last report, to the lists of their queues. An element has
-- three lines: the time in ms, the counts (optional) and the report (optional).
-- ARGV: prefix, worker id, call number, then for each queue: name, report (optional; see usage/ledger.py)
-- Returns: the queues whose list the caller must fold
-- Safe to repeat: a call is ignored unless its number is higher than the worker's last.
local clock = require('clock')
local commands = require('commands')
local keys = require('keys')
local stats = require('stats')

local call = commands.call

local number_key, number = keys.usage_report_number(ARGV[2]), ARGV[3]
local FIRST_QUEUE_ARGUMENT = 4
-- The number is not in the worker's hash, because the outage that loses a reply may also end the worker's lease.
local NUMBER_TTL_MS = 3600000
-- Bounds the list if folds keep failing, for example because an ACL forbids one of their commands.
local MAX_REPORTS = 20 * constants.REPORTS_PER_FOLD

if tonumber(number) <= (tonumber(redis.call('MGET', number_key)[1]) or 0) then
  return {}
end
local to_fold = {}
for i = FIRST_QUEUE_ARGUMENT, #ARGV, 2 do
  local queue, report = ARGV[i], ARGV[i + 1]
  local counts = stats.take(queue)
  if report ~= '' then
    redis.call('SET', number_key, number, 'PX', NUMBER_TTL_MS)
  end
  if call('LLEN', keys.usage_reports(queue)) >= MAX_REPORTS then
    commands.report('Dropping usage figures of queue ' .. queue .. ', because no worker could add up the earlier ones')
    table.insert(to_fold, queue)
  elseif counts ~= '' or report ~= '' then
    local length = call('RPUSH', keys.usage_reports(queue), clock.now_ms .. '\n' .. counts .. '\n' .. report)
    call('PEXPIRE', keys.usage_reports(queue), stats.TTL_MS)
    call('PEXPIRE', keys.usage(queue), stats.TTL_MS)
    -- Only the call that reaches a multiple folds, so that workers do not compete. If it dies, the next multiple does.
    if length % constants.REPORTS_PER_FOLD == 0 then
      table.insert(to_fold, queue)
    end
  end
end
return to_fold
