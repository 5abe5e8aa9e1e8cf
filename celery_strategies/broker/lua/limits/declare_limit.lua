-- Store the rule that the code gives a task limit, also for jobs that already wait.
-- ARGV: prefix, limit id, rule (JSON: LimitRule)
-- Returns: nil
-- Safe to repeat: the call only overwrites state.
require('limit_rules').declare(ARGV[2], cjson.decode(ARGV[3]))
