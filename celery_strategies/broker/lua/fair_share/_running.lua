-- The running jobs of all limits, in one sorted set. Its members are '<limit id>\0<tenant>\0<delivery tag>' and have
-- equal scores, so that a range counts the jobs of a limit, or those of one tenant among them. Unlike a counter, each
-- member can be checked against its reservation.
--
-- In a queue with tenants, every job counts toward its tenant's limit, even if that has no rule. Fair share needs that.
local running = {}

-- Return the number of members that begin with a prefix.
local function count_members(prefix)
  return call('ZLEXCOUNT', keys.running, '[' .. prefix, '(' .. prefix .. '\255')
end

-- Return the number of running jobs that count toward a limit.
function running.count(limit_id)
  return count_members(limit_id .. '\0')
end

-- Return the number of running jobs of a queue that has tenants, or whose workers use least_busy.
function running.count_queue(queue)
  return count_members(ids.tenant_limit(queue, ''))
end

-- Return the number of a tenant's running jobs that count toward a limit, on one worker or with nil on all.
function running.count_tenant(limit_id, tenant, worker_id)
  return count_members(limit_id .. '\0' .. tenant .. '\0' .. (worker_id and worker_id .. ':' or ''))
end

-- Return the member for a job and a limit. What counts for a tenant in a queue has a second one, for its overall limit.
-- That takes no further command, and a new limit knows the jobs that are already running.
local function get_members(limit_id, tenant, tag)
  local suffix = '\0' .. tenant .. '\0' .. tag
  return limit_id .. suffix, tenant ~= '' and limit_id:find('^tenant:') and ids.overall_limit(tenant) .. suffix
end

-- Count a job toward a limit. Returns whether it was not counted before.
function running.add(limit_id, tenant, tag)
  local member, overall = get_members(limit_id, tenant, tag)
  return call('ZADD', keys.running, '0', member, '0', overall or member) > 0
end

-- Stop counting a job toward a limit. Returns whether it was counted.
function running.remove(limit_id, tenant, tag)
  local member, overall = get_members(limit_id, tenant, tag)
  return call('ZREM', keys.running, member, overall or member) > 0
end

-- Return the limit id, the tenant and the delivery tag in a member of the set, or nils if it is malformed.
function running.parse(member)
  return member:match('^(.*)%z(%Z*)%z(%Z*)$')
end

return running
