-- Count the jobs that wait in some queues, or those of one tenant. The time does not depend on their number.
-- ARGV: prefix, tenant (optional), the header that names a tenant if a queue's options do not, how many of each
--   queue's new messages to read for their tenant, then for each queue: name, priorities of Kombu's lists (digits)
-- Returns: {queued jobs, scheduled jobs, waiting jobs whose tenant was not read and may be any, the
--   tenant's running jobs in all queues}
-- Safe to repeat: it changes nothing.
local budget = require('budget')
local messages = require_lazily('messages')
local queues = require_lazily('queues')
local running = require_lazily('running')
local subqueues = require_lazily('subqueues')

local tenant = ARGV[2]
local default_header = ARGV[3]
local max_read = tonumber(ARGV[4])
local READ_SIZE = 32

local queued = 0
local scheduled = 0
local unread = 0

-- Add all waiting jobs of a queue to the counts.
local function count_all(queue, priorities)
  for priority in priorities:gmatch('%d') do
    queued = queued + (commands.call_list('LLEN', keys.kombu_list(queue, priority)) or 0)
  end
  queued = queued + math.max(0, tonumber(call('HGET', keys.state(queue), 'size')) or 0)
  scheduled = scheduled + call('ZCARD', keys.scheduled(queue))
end

-- Add the tenant's messages in Kombu's lists of a queue to the counts.
local function count_unclassified(queue, priorities, tenant_header)
  local options = { tenant_header = tenant_header }
  local read = 0
  for priority in priorities:gmatch('%d') do
    local list = keys.kombu_list(queue, priority)
    local length = commands.call_list('LLEN', list) or 0
    unread = unread + length
    for first = 0, length - 1, READ_SIZE do
      if read >= max_read or not budget.has_remaining() then
        break
      end
      for _, message in ipairs(redis.call('LRANGE', list, first, first + READ_SIZE - 1)) do
        if messages.read_headers(messages.decode(message), options) == tenant then
          queued = queued + 1
        end
        read = read + 1
        budget.spend(message)
      end
    end
  end
  unread = unread - read
end

-- Return the number of jobs in a queue's subqueues of a tenant.
local function count_in_subqueues(queue, name)
  local count = 0
  for priority = 0, constants.LAST_PRIORITY do
    count = count + subqueues.count_tenant(queue, priority, name)
  end
  return count
end

-- Return the number of a queue's scheduled jobs that `by_tenant` lists under a tenant.
local function count_scheduled(queue, name)
  local prefix = ids.tenant_index(name, models.RecordState.SCHEDULED)
  return call('ZLEXCOUNT', keys.by_tenant(queue), '[' .. prefix, '(' .. prefix .. '\255')
end

-- Add the tenant's waiting jobs in a queue to the counts. A queue without tenants sets jobs aside unread.
local function count_tenant(queue, priorities)
  local tenant_header = (queues.get_options(queue) or {}).tenant_header
  count_unclassified(queue, priorities, tenant_header or default_header)
  queued = queued + count_in_subqueues(queue, tenant)
  scheduled = scheduled + count_scheduled(queue, tenant)
  if not tenant_header then
    unread = unread + count_in_subqueues(queue, ids.NO_TENANT) + count_scheduled(queue, ids.ALL_TENANTS)
  end
end

for i = 5, #ARGV, 2 do
  if tenant == '' then
    count_all(ARGV[i], ARGV[i + 1])
  else
    count_tenant(ARGV[i], ARGV[i + 1])
  end
end
return { queued, scheduled, unread, tenant == '' and 0 or running.count(ids.overall_limit(tenant)) }
