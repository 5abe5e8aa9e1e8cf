-- Keep the records of waiting jobs from filling a Redis that their messages fit into.
--
-- A small job takes about half as much memory again when it is sorted by tenant or throttled, and more when it is
-- scheduled. So while Redis is nearly full, a queue has a cap on such jobs: `max_records` in its state hash. The cap is
-- a little above what the queue had when the shortage began. At the cap, jobs leave Kombu's list only as others
-- start. The backlog then drains in the order of its arrival, and frees memory as it would on stock Celery.
--
-- If none of the jobs with a record may start, the cap would leave slots idle. It is then raised, unless the rest of
-- the list could fill Redis.
local memory = require('memory')
local messages = require('messages')
local queues = require('queues')

local room = {}

-- About how much more memory a scheduled job takes than its message in Kombu's list.
local RECORD_BYTES = 1000
-- About how much more memory a scheduled job takes than a sorted job.
local SCHEDULING_BYTES = 400
-- About what a server with workers takes without any data.
local SERVER_BYTES = 3000000
-- A new cap allows records for this share of the free memory, and at least this many.
local FREE_SHARE = 0.1
local MIN_RECORDS = 10
-- Up to this share of `maxmemory`, a cap is always raised for an idle slot.
local IDLE_SLOT_SHARE = 0.9
-- Memory is measured once for this many new records, because that takes as long as making one.
local MEASURE_INTERVAL = 32
-- How many other queues are measured on a server that evicts.
local SAMPLED_QUEUES = 20
-- A job that runs frees more memory than a record takes. So the cap grows by this for each message that leaves the
-- list, and waiting jobs that are spread thinly over a backlog do not hold it up.
local CREDIT = 0.25
local REPORT_INTERVAL_MS = 5000
-- What workers log, by the field of the state hash that has the time of the last report.
local PROBLEMS = {
  unsorted_at = 'Redis is nearly full, so the backlog of queue %s is not sorted, and new jobs wait behind %s. '
    .. 'Raise maxmemory, or cancel the backlog',
  held_up_at = 'Redis is nearly full, so slots stay idle beside the backlog of queue %s, and new jobs wait behind %s. '
    .. 'Its first jobs wait for an ETA, a limit or a pause. Raise maxmemory, or resume or cancel them',
}

-- Return about how much memory the jobs take: those with a record, and those in the lists of this and other queues.
local function measure_jobs(queue)
  -- The references to the records take about as much as the records themselves.
  local bytes = memory.measure_key(keys.messages) + 2 * memory.measure_key(keys.records)
  local names = { [queue] = true }
  for _, name in ipairs(call('HRANDFIELD', keys.queues, SAMPLED_QUEUES) or {}) do
    names[name] = true
  end
  for name in pairs(names) do
    for priority in (constants.PRIORITY_DIGITS):gmatch('%d') do
      bytes = bytes + memory.measure_key(keys.kombu_list(name, priority))
    end
  end
  return bytes
end

-- Return the bytes in use and `maxmemory` if Redis is nearly full, and otherwise nil. A server that evicts old results
-- is always near its limit, so there only the jobs count.
local function measure_shortage(queue)
  local used, maxmemory, policy = memory.read()
  if not used or (maxmemory or 0) == 0 then
    return nil
  end
  -- Sorted jobs may turn out to have ETAs, and no cap keeps slots from scheduling those.
  local reserved = SCHEDULING_BYTES * call('HLEN', keys.records)
  local threshold = math.min(constants.NEARLY_FULL * maxmemory, IDLE_SLOT_SHARE * maxmemory - reserved)
  if used >= threshold and memory.is_evicting(used, maxmemory, policy) then
    used = math.min(used, SERVER_BYTES + measure_jobs(queue))
  end
  return used >= threshold and used or nil, maxmemory
end

-- Return how many of a queue's waiting jobs have a record.
local function count_records(queue)
  return (tonumber(call('HGET', keys.state(queue), 'size')) or 0) + call('ZCARD', keys.scheduled(queue))
end

-- Return a queue's cap, or nil.
function room.get_cap(queue)
  return tonumber(call('HGET', keys.state(queue), 'max_records'))
end

-- Measure the memory, and set, lower or remove a queue's cap. `wanted` is the length of a list whose jobs an
-- idle slot waits for, if any.
function room.update_cap(queue, wanted)
  local used, maxmemory = measure_shortage(queue)
  if not used then
    call('HDEL', keys.state(queue), 'max_records', 'unsorted_at', 'held_up_at')
    return
  end
  local free = maxmemory - used
  local cap = count_records(queue) + math.max(MIN_RECORDS, math.floor(FREE_SHARE * free / RECORD_BYTES))
  local fitting = math.max(constants.SMALL_BACKLOG, free / 2 / RECORD_BYTES)
  local may_rise = wanted and (used < IDLE_SLOT_SHARE * maxmemory or wanted <= fitting)
  if not may_rise then
    cap = math.min(cap, room.get_cap(queue) or cap)
  end
  call('HSET', keys.state(queue), 'max_records', cap)
  queues.enable_subqueues(queue) -- A fetch reads the cap only of a queue that has options.
end

-- Note that a queue's queued jobs, or its scheduled ones, have grown by `added` to a `count`.
function room.note_growth(queue, count, added)
  if count % MEASURE_INTERVAL < added then
    room.update_cap(queue)
  end
end

-- Return how many more jobs of a queue may get a record.
function room.count_allowed(queue)
  local cap = room.get_cap(queue)
  return cap and math.max(0, math.floor(cap) - count_records(queue)) or math.huge
end

-- Note that a call has taken a `count` of messages from Kombu's lists, of those that were `allowed`.
function room.note_taken(queue, count, allowed)
  local cap = count > 0 and allowed < math.huge and room.get_cap(queue)
  if cap then
    call('HSET', keys.state(queue), 'max_records', cap + CREDIT * count)
  end
end

-- Return the tenant with most of five messages from different parts of a list, or nil.
local function find_main_tenant(list, length, options)
  local counts = {}
  for part = 1, 5 do
    local message = redis.call('LINDEX', list, math.floor(length * part / 6))
    local tenant = messages.read_headers(messages.decode(message), options)
    counts[tenant] = (counts[tenant] or 0) + 1
    if counts[tenant] == 3 and tenant ~= ids.NO_TENANT then
      return require('text').cut(tenant, constants.MAX_TENANT_NAME_BYTES)
    end
  end
end

-- Have the workers log that the cap holds back one of Kombu's lists, if that is long.
function room.report(queue, list, options, is_slot_idle)
  local length = commands.call_list('LLEN', list) or 0
  if length <= constants.SMALL_BACKLOG then
    return
  end
  local field = is_slot_idle and 'held_up_at' or 'unsorted_at'
  local reported_at = tonumber(call('HGET', keys.state(queue), field)) or 0
  if math.abs(clock.now_ms - reported_at) >= REPORT_INTERVAL_MS then
    call('HSET', keys.state(queue), field, clock.now_ms)
    local tenant = options.tenant_header and find_main_tenant(list, length, options)
    commands.report(PROBLEMS[field]:format(queue, tenant and 'those of tenant ' .. tenant or 'it'))
  end
end

-- Like count_allowed(), for a slot that would otherwise stay idle beside one of Kombu's lists. May raise the cap.
function room.allow_for_idle_slot(queue, list, options)
  local allowed = room.count_allowed(queue)
  local length = allowed == 0 and commands.call_list('LLEN', list) or 0
  if length > 0 then
    room.update_cap(queue, length)
    allowed = room.count_allowed(queue)
  end
  if allowed == 0 then
    room.report(queue, list, options, true)
  end
  return allowed
end

return room
