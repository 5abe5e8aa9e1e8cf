-- Count the jobs that wait in some queues, or those of one tenant. The time does not depend on their number.
-- ARGV: prefix, tenant (optional), the header that names a tenant if a queue's options do not, how many of each
--   queue's new messages to read for their tenant, then for each queue: name, priorities of Kombu's lists (digits)
-- Returns: {queued jobs, scheduled jobs, messages in Kombu's lists that were not read and may be of any tenant, the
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
local function count_unclassified(queue, priorities)
  local options = { tenant_header = (queues.get_options(queue) or {}).tenant_header or default_header }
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

-- Add the tenant's other waiting jobs in a queue to the counts.
local function count_classified(queue)
  for priority = 0, constants.LAST_PRIORITY do
    queued = queued + subqueues.count_tenant(queue, priority, tenant)
  end
  local prefix = ids.tenant_index(tenant, models.RecordState.SCHEDULED)
  scheduled = scheduled + call('ZLEXCOUNT', keys.by_tenant(queue), '[' .. prefix, '(' .. prefix .. '\255')
end

for i = 5, #ARGV, 2 do
  if tenant == '' then
    count_all(ARGV[i], ARGV[i + 1])
  else
    count_unclassified(ARGV[i], ARGV[i + 1])
    count_classified(ARGV[i])
  end
end
return { queued, scheduled, unread, tenant == '' and 0 or running.count(ids.overall_limit(tenant)) }
