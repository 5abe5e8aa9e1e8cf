-- Append a worker's update to a queue's log, together with what the scripts have counted since the last one. A line of
-- the log is a JSON array: the time in ms, the update, the two hashes of _stats.lua, and the queue's backlog.
-- ARGV: prefix, queue, worker id, update number, update (JSON)
-- Returns: {1 if the caller should compact the log, else 0; the queue's backlog}
-- Safe to repeat: an update is ignored unless its number is higher than the worker's last.
local stats = require('stats')

-- Readers go through the whole log. A compaction reads and writes about as many bytes as this.
local MAX_LOG_BYTES = 12000
local MAX_LOG_AGE_MS = 120000
-- The number is not in the worker's hash, because the outage that loses a reply may also end the worker's lease.
local NUMBER_TTL_SECONDS = 3600

-- Return the number of a queue's waiting, throttled and paused jobs.
local function count_backlog(queue)
  local count = math.max(0, tonumber(call('HGET', keys.state(queue), 'size')) or 0)
  local lists = {}
  for priority = 0, constants.LAST_PRIORITY do
    lists[priority + 1] = keys.kombu_list(queue, priority)
  end
  local remaining = redis.call('EXISTS', unpack(lists))
  for _, list in ipairs(lists) do
    local length = remaining > 0 and tonumber(redis.pcall('LLEN', list)) or 0
    count = count + length
    remaining = remaining - math.min(1, length)
  end
  return count
end

local queue, worker_id, number, update = unpack(ARGV, 2, 5)
local backlog = count_backlog(queue)
local number_key = keys.usage_update_number(worker_id)
if tonumber(number) <= (tonumber(redis.call('MGET', number_key)[1]) or 0) then
  return { 0, backlog }
end
redis.call('SET', number_key, number, 'EX', NUMBER_TTL_SECONDS)
local counts = cjson.encode({ call('HGETALL', keys.stats(queue)), call('HGETALL', keys.usage_failures(queue)) })
stats.delete(queue)
local line = table.concat({ clock.now_ms, update, counts, backlog }, ',')
local size = call('APPEND', keys.usage_log(queue), '[' .. line .. ']\n')
call('PEXPIRE', keys.usage_log(queue), stats.TTL_MS)
local compacted_at_ms = (tonumber(call('HGET', keys.usage(queue), 'version')) or 0) / 1000
local is_due = size > MAX_LOG_BYTES or math.abs(clock.now_ms - compacted_at_ms) > MAX_LOG_AGE_MS
return { is_due and 1 or 0, backlog }
