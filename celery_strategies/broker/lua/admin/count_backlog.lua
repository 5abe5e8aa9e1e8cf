-- Count the jobs that wait in a queue, or those of one tenant. The time does not depend on their number.
-- ARGV: prefix, queue, priorities of Kombu's lists (digits), tenant (optional), the header that names a tenant if the
--   queue's options do not
-- Returns: {queued jobs, scheduled jobs, messages in Kombu's lists that were not read and may be of any tenant}
-- Safe to repeat: it changes nothing.
local budget = require('budget')
local messages = require_lazily('messages')
local queues = require_lazily('queues')
local subqueues = require_lazily('subqueues')

local queue, priorities, tenant, default_header = unpack(ARGV, 2, 5)
-- Workers sort new messages by tenant within moments, so more are rarely left.
local MAX_READ = 1000
local READ_SIZE = 32

local lengths = {}
local unsorted = 0
for priority in priorities:gmatch('%d') do
  lengths[priority] = commands.call_list('LLEN', keys.kombu_list(queue, priority)) or 0
  unsorted = unsorted + lengths[priority]
end
if tenant == '' then
  local size = math.max(0, tonumber(call('HGET', keys.state(queue), 'size')) or 0)
  return { unsorted + size, call('ZCARD', keys.scheduled(queue)), 0 }
end

local queued = 0
local read = 0
for priority = 0, constants.LAST_PRIORITY do
  queued = queued + subqueues.count_tenant(queue, priority, tenant)
end
local options = { tenant_header = (queues.get_options(queue) or {}).tenant_header or default_header }
for priority in priorities:gmatch('%d') do
  for first = 0, lengths[priority] - 1, READ_SIZE do
    if read >= MAX_READ or not budget.has_remaining() then
      break
    end
    for _, message in ipairs(redis.call('LRANGE', keys.kombu_list(queue, priority), first, first + READ_SIZE - 1)) do
      if messages.read_headers(messages.decode(message), options) == tenant then
        queued = queued + 1
      end
      read = read + 1
      budget.spend(message)
    end
  end
end
local prefix = ids.tenant_index(tenant, models.RecordState.SCHEDULED)
return { queued, call('ZLEXCOUNT', keys.by_tenant(queue), '[' .. prefix, '(' .. prefix .. '\255'), unsorted - read }
