-- Change some parts of a limit's override, also for jobs that already wait. Its other parts stay. For the scope
-- 'tenants', call unblock_tenants.lua next.
-- ARGV: prefix, limit id, the new parts (JSON: LimitRule; empty to remove the whole override and end a back-off),
--   a part to remove from the override ('to', 'rate' or 'burst'), ...
-- Returns: nil
-- Safe to repeat: the call only overwrites state.
local limit_rules = require('limit_rules')
local precedence = require('precedence')
local queues = require('queues')

local FIELDS_BY_PART = {
  to = { 'concurrency', 'percent', 'lifts_concurrency' },
  rate = { 'interval_ms', 'lifts_rate' },
  burst = { 'burst' },
}

local limit_id = ARGV[2]
local is_reset = ARGV[3] == ''

-- Return the override that follows `previous`, or nil if no part is left.
local function update(previous)
  if is_reset then
    return nil
  end
  local override = cjson.decode(ARGV[3])
  precedence.inherit(override, previous)
  for i = 4, #ARGV do
    for _, field in ipairs(FIELDS_BY_PART[ARGV[i]]) do
      override[field] = nil
    end
  end
  return next(override) and override
end

-- Turn the used part of the previous burst into a debt. Under a smaller burst, limits.get_state() would take it for a
-- step of the clock, and allow a new burst at once.
local function keep_used_burst(options)
  local key = keys.limit(limit_id)
  local debt = math.max(tonumber(call('HGET', key, 'debt')) or 0, precedence.read(limit_id, options or {}).burst or 1)
  call('HSET', key, 'debt', debt)
end

local scope, queue = ids.parse_limit(limit_id)
local options = queue and queues.enable_limits(queue)
if scope == 'tenants' and not queue then
  local override = update(commands.decode(call('HGET', keys.plans, ids.NO_TENANT), keys.plans))
  commands.set_or_delete(keys.plans, ids.NO_TENANT, override and cjson.encode(override))
  queues.announce_tenant_rules()
elseif scope == 'tenants' then
  options.tenant_default_override = update(options.tenant_default_override)
  options.needs_unblock = true
  queues.save_options(queue, options)
else
  local key = keys.limit(limit_id)
  local named = is_reset and {} or cjson.decode(ARGV[3])
  if named.burst then
    keep_used_burst(options)
    for _, name in ipairs(scope == 'overall' and call('HKEYS', keys.queues) or {}) do
      keep_used_burst(queues.get_options(name))
    end
  end
  limit_rules.drop_if_orphaned(limit_id)
  limit_rules.override(limit_id, update(commands.decode(call('HGET', key, 'override'), key)))
  if is_reset then
    limit_rules.end_delays(limit_id)
  elseif named.interval_ms then
    call('HDEL', key, 'debt') -- It was counted in units of the previous rate.
  end
end
