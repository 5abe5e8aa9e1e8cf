-- End the pause of a queue, a tenant or a task, and a task's back-off.
-- ARGV: prefix, limit id, task name (only for a task)
-- Returns: nil
-- Safe to repeat: the second call finds no pause.
local limit_rules = require('limit_rules')

local limit_id = ARGV[2]
local task = ARGV[3]
call('ZREM', keys.paused_tasks, task)
limit_rules.resume(limit_id)
limit_rules.end_delays(limit_id)
limit_rules.update_index(limit_id)
