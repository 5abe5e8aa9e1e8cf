-- End the pause of a queue or a tenant.
-- ARGV: prefix, limit id of the queue or tenant
-- Returns: nil
-- Safe to repeat: the second call finds no pause.
local limit_rules = require('limit_rules')
local limits = require('limits')

limit_rules.resume(ARGV[2])
limits.finish()
