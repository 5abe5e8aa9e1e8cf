-- Count a call that strategies_max_backlog has refused.
-- ARGV: prefix, queue, tenant
-- Returns: nil
-- Safe to repeat: yes, but the call then counts twice. Only statistics depend on the count.
require('stats').count_refusal(ARGV[2], ARGV[3])
