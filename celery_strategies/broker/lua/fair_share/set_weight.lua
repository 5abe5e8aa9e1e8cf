-- Override a tenant's weight, and recompute the virtual finish times of its waiting jobs.
-- ARGV: prefix, queue, tenant, weight (optional; without it, the message headers decide again)
-- Returns: nil
-- Safe to repeat: an unchanged weight changes no finish time.
local fair_share = require('fair_share')
local tenants = require('tenants')

local queue = ARGV[2]
local tenant = ARGV[3]
local weight = tonumber(ARGV[4])
local old_strides = {}
for priority = 0, constants.LAST_PRIORITY do
  old_strides[priority] = fair_share.get_stride(queue, priority, tenant)
end
commands.set_or_delete(keys.state(queue), 'weight_override:' .. tenant, weight)
-- A copy in one field, so that a snapshot need not scan the hash.
local overrides = cjson.decode(call('HGET', keys.state(queue), 'weight_overrides') or '{}')
overrides[tenant] = weight and ARGV[4]
commands.set_or_delete(keys.state(queue), 'weight_overrides', next(overrides) and cjson.encode(overrides))
for priority = 0, constants.LAST_PRIORITY do
  tenants.adjust(queue, priority, tenant, fair_share.get_stride(queue, priority, tenant) - old_strides[priority])
end
