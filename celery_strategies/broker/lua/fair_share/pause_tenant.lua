-- Stop starting a tenant's jobs in all queues until some time, or end that pause. Running jobs continue.
-- A fetch reads the pauses only if its queue's options have `has_paused_tenants`. This script sets that in the existing
-- options, and queues.note_paused_tenants() in later ones.
-- ARGV: prefix, tenant, end of the pause (Unix time in ms; 0 resumes the tenant)
-- Returns: nil
-- Safe to repeat: the call only overwrites state.
local clock = require('clock')
local commands = require('commands')
local ids = require('ids')
local keys = require('keys')
local limits = require('limits')
local queues = require('queues')

local call = commands.call

local tenant, until_ms = ARGV[2], ARGV[3]
call('ZADD', keys.paused_tenants, until_ms, tenant)
call('ZREMRANGEBYSCORE', keys.paused_tenants, '-inf', clock.now_ms)
local stored = call('HGETALL', keys.queues)
for i = 1, #stored, 2 do
  local queue, options = stored[i], commands.decode(stored[i + 1], keys.queues)
  if options and queues.note_paused_tenants(options) then
    queues.save_options(queue, options)
  end
  limits.mark_changed(ids.tenant_limit(queue, tenant))
end
limits.finish()
