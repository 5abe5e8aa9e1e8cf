-- Each tenant's share of a queue's finished jobs. When there are too many, a tenant with a large share loses its
-- oldest, so that a flood mostly erases its own traces. See _retention.lua for the kinds of jobs.
--
-- For each kind and unit, a queue has a sorted set of tenants. The unit is 'jobs' or 'bytes', as in the limits.
local jobs = require('jobs')

local holdings = {}

-- The last unit of a kind decides when its memory is used up. The jobs of the history are all about equally small.
local UNITS = { history = { 'jobs' }, evictable = { 'jobs', 'bytes' }, protected = { 'bytes' } }
-- If no tenant has more than this part, the oldest job goes, whoever has it. Otherwise the month-old failures of many
-- tenants would push out today's incident of one. In return, if four or more tenants flood equally, none of them has
-- more than this part, and they push out the older jobs of all others. Finding the oldest of all also takes fewer
-- commands than finding a tenant's.
local SMALL_SHARE = 0.25
local HISTORY_STATES = { models.RecordState.SUCCEEDED, models.RecordState.CANCELLED, models.RecordState.EXPIRED }

-- Return the unit in which tenants are compared when the jobs of a kind take too much memory.
function holdings.get_memory_unit(kind)
  return UNITS[kind][#UNITS[kind]]
end

-- Return the tenant that a job counts for. One whose tenant was not read counts as having none.
local function get_owner(job)
  return job.tenant_unread and ids.NO_TENANT or jobs.get_tenant(job)
end

-- Return the member of the queue's `by_tenant` that lists a failed job under its kind.
local function get_member(job)
  return ids.tenant_index(get_owner(job), job.kind) .. job.member
end

-- Add a job that has a kind, and takes some `bytes` of memory, to its tenant's share.
function holdings.add(job, bytes)
  for _, unit in ipairs(UNITS[job.kind]) do
    call('ZINCRBY', keys.kept(job.queue, job.kind, unit), unit == 'jobs' and '1' or bytes, get_owner(job))
  end
  if job.kind ~= 'history' then
    call('ZADD', keys.by_tenant(job.queue), '0', get_member(job))
  end
end

-- Undo holdings.add().
function holdings.remove(job, bytes)
  local tenant = get_owner(job)
  for _, unit in ipairs(UNITS[job.kind]) do
    local key = keys.kept(job.queue, job.kind, unit)
    if tonumber(call('ZINCRBY', key, unit == 'jobs' and '-1' or -bytes, tenant)) <= 0 then
      call('ZREM', key, tenant)
    end
  end
  if job.kind ~= 'history' then
    call('ZREM', keys.by_tenant(job.queue), get_member(job))
  end
end

-- Forget all shares in a queue that has no job of a kind left. Some remain if keys were changed from outside.
function holdings.clear(queue, kind)
  call('UNLINK', keys.kept(queue, kind, 'jobs'), keys.kept(queue, kind, 'bytes'))
end

-- Return what the members of `by_tenant` begin with that are a tenant's jobs of a kind.
local function get_prefixes(kind, tenant)
  if kind ~= 'history' then
    return { ids.tenant_index(tenant, kind) }
  end
  local prefixes = {}
  for _, state in ipairs(HISTORY_STATES) do
    table.insert(prefixes, ids.tenant_index(tenant, state))
    if tenant == ids.NO_TENANT then
      table.insert(prefixes, ids.tenant_index(ids.ALL_TENANTS, state))
    end
  end
  return prefixes
end

-- Return the record of a tenant's oldest job of a kind in some queues, or nil if keys were changed from outside.
local function find_oldest(queues, kind, tenant)
  local oldest, oldest_key, oldest_prefix
  for _, queue in ipairs(queues) do
    local key = keys.by_tenant(queue)
    for _, prefix in ipairs(get_prefixes(kind, tenant)) do
      local first = call('ZRANGEBYLEX', key, '[' .. prefix, '(' .. prefix .. '\255', 'LIMIT', '0', '1')
      local member = first[1] and first[1]:sub(#prefix + 1)
      if member and (not oldest or member < oldest) then
        oldest = member
        oldest_key = key
        oldest_prefix = prefix
      end
    end
  end
  local job = oldest and jobs.get_filed(oldest)
  if oldest and not job then
    call('ZREM', oldest_key, oldest_prefix .. oldest)
  end
  return job
end

-- Return the tenant with the most in each of some queues: its `tenant`, `queue`, `amount` there, and `sum` in them all.
local function find_leaders(queues, kind, unit)
  local leaders = {}
  local names = {}
  for _, queue in ipairs(queues) do
    local tenant, amount = unpack(call('ZRANGE', keys.kept(queue, kind, unit), '-1', '-1', 'WITHSCORES'))
    if tenant then
      table.insert(leaders, { tenant = tenant, queue = queue, amount = tonumber(amount), sum = tonumber(amount) })
      table.insert(names, tenant)
    end
  end
  for _, other in ipairs(#leaders > 1 and leaders or {}) do
    local amounts = call('ZMSCORE', keys.kept(other.queue, kind, unit), unpack(names))
    for i, leader in ipairs(leaders) do
      if leader ~= other then
        leader.sum = leader.sum + (amounts[i] or 0)
      end
    end
  end
  return leaders
end

-- Return the oldest job of the tenant with the most in some queues. It comes from the queue where that tenant has most,
-- or from one of the `sizeable` ones. Returns nil if the tenant has only a small share of the `total`, or is alone.
function holdings.find_oldest_of_largest(queues, kind, unit, total, sizeable)
  local leaders = find_leaders(queues, kind, unit)
  local largest = leaders[1]
  if not largest or largest.queue ~= queues[1] then
    return nil -- Keys were changed from outside. Jobs that are nobody's must not stay for ever.
  end
  for _, leader in ipairs(leaders) do
    if leader.sum > largest.sum or leader.sum == largest.sum and leader.amount > largest.amount then
      largest = leader
    end
  end
  local is_alone = #queues == 1 and largest.sum == total
  if is_alone or largest.sum <= math.max(1, SMALL_SHARE * total) then
    return nil
  end
  local job = find_oldest({ largest.queue, unpack(sizeable) }, kind, largest.tenant)
  if not job then
    call('ZREM', keys.kept(largest.queue, kind, unit), largest.tenant)
  end
  return job
end

return holdings
