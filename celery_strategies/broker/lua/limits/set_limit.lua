-- Change the rule of a limit, also for jobs that already wait. For the scope 'tenants', call unblock_tenants.lua next.
-- ARGV: prefix, limit id, rule (JSON: LimitRule), source ('default', 'override' or 'cleared')
-- Returns: nil
-- Safe to repeat: the call only overwrites state.
local limit_rules = require('limit_rules')
local queues = require('queues')

local limit_id, rule, source = ARGV[2], cjson.decode(ARGV[3]), ARGV[4]
local scope, queue = ids.parse_limit(limit_id)
local options = queue and queues.enable_limits(queue)
rule.override = source == 'override' or nil
if scope == 'tenants' and not queue then
  commands.set_or_delete(keys.plans, ids.NO_TENANT, rule.override and cjson.encode(rule))
  queues.announce_tenant_rules()
elseif scope == 'tenants' then
  options.tenant_default_override = rule.override and rule
  options.needs_unblock = true
  queues.save_options(queue, options)
else
  limit_rules.set(limit_id, rule, source)
  limit_rules.update_index(limit_id)
  if source ~= 'default' then
    limit_rules.end_delays(limit_id)
  end
end
