-- Keep the jobs of a queue or a tenant from starting while an operator removes the first job of their
-- ordered sequence and then the others. Unlike a pause, this ends soon after the operator's process has died.
-- ARGV: prefix, limit id of the queue or tenant, duration (ms; 0 ends the hold)
-- Returns: nil
-- Safe to repeat: the call only overwrites state.
local call = require('commands').call
local clock = require('clock')
local ids = require('ids')
local keys = require('keys')
local limit_rules = require('limit_rules')
local limits = require('limits')
local queues = require('queues')

local limit_id, duration_ms = ARGV[2], tonumber(ARGV[3])
local _, queue = ids.parse_limit(limit_id)
queues.enable_limits(queue)
call('HSET', keys.limit(limit_id), 'held_until', duration_ms > 0 and clock.now_ms + duration_ms or 0)
limit_rules.refresh_expiry(limit_id, 0)
limits.mark_changed(limit_id)
limits.finish()
