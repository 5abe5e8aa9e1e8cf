-- Stop fetching the jobs of a queue or a tenant until some time. Running jobs continue.
-- ARGV: prefix, limit id of the queue or tenant, end of the pause (Unix time in ms)
-- Returns: nil
-- Safe to repeat: the call only overwrites state.
local ids = require('ids')
local limit_rules = require('limit_rules')
local limits = require('limits')
local queues = require('queues')

local limit_id, until_ms = ARGV[2], ARGV[3]
local _, queue = ids.parse_limit(limit_id)
queues.enable_limits(queue)
limit_rules.pause(limit_id, until_ms)
limits.finish()
