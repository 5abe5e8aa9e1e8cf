-- Override a tenant's weight, and recompute the virtual finish times of its waiting jobs.
-- ARGV: prefix, queue, tenant, weight (optional; without it, the message headers decide again)
-- Returns: nil
-- Safe to repeat: an unchanged weight changes no finish time.
local fair_share = require('fair_share')
local keys = require('keys')

local queue, tenant, weight = ARGV[2], ARGV[3], tonumber(ARGV[4])
local old_costs = {}
for priority = 0, 9 do
  old_costs[priority] = select(2, fair_share.get_time_and_cost(queue, priority, tenant))
end
if weight then
  redis.call('HSET', keys.state(queue), 'weight_override:' .. tenant, weight)
else
  redis.call('HDEL', keys.state(queue), 'weight_override:' .. tenant)
end
for priority = 0, 9 do
  local _, cost = fair_share.get_time_and_cost(queue, priority, tenant)
  redis.call('ZADD', keys.subqueues(queue, priority), 'XX', 'INCR', cost - old_costs[priority], tenant)
end
