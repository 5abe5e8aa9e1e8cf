-- Stop starting the jobs of a queue, a tenant or a task until some time. Running jobs continue.
-- A fetch does not read task names. It returns the paused tasks, and the slot acquires the task's pause as a limit.
-- ARGV: prefix, limit id, end of the pause (Unix time in ms), task name (only for a task)
-- Returns: nil
-- Safe to repeat: the call only overwrites state.
local limit_rules = require('limit_rules')
local queues = require('queues')

local limit_id = ARGV[2]
local until_ms = ARGV[3]
local task = ARGV[4]
local _, queue = ids.parse_limit(limit_id)
if queue then
  queues.enable_limits(queue)
elseif task ~= '' then
  call('ZADD', keys.paused_tasks, until_ms, task)
end
limit_rules.pause(limit_id, until_ms)
limit_rules.update_index(limit_id)
