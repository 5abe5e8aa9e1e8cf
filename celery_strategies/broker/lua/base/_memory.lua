-- The server's memory, which bounds what this package keeps beside the waiting jobs.
local memory = {}

-- Redis evicts between commands, so a script may find an evicting server slightly above its limit.
local MAX_EVICTING_SHARE = 1.02

-- Return a section of INFO. Unlike CONFIG, that is open on most managed servers. If it is refused, no field is found.
local function read_info(section)
  return tostring(redis.pcall('INFO', section))
end

-- Return the bytes that count toward `maxmemory`, that limit, which is 0 if there is none, and the eviction policy.
-- Each is nil if the server does not tell.
function memory.read()
  local info = read_info('memory')
  local used = tonumber(info:match('\nused_memory:(%d+)'))
  local maxmemory = tonumber(info:match('\nmaxmemory:(%d+)'))
  if not used or (maxmemory or 0) == 0 then
    return used, maxmemory
  end
  local uncounted = info:match('\nmem_not_counted_for_evict:(%d+)') or 0
  return used - uncounted, maxmemory, info:match('\nmaxmemory_policy:(%S+)')
end

-- Return whether the server stays within its limit by evicting keys, given the results of read().
function memory.is_evicting(used, maxmemory, policy)
  return policy ~= 'noeviction'
    and used <= MAX_EVICTING_SHARE * maxmemory
    and read_info('stats'):find('\nevicted_keys:[1-9]') ~= nil
end

-- Return about how many bytes a key takes, or 0 if the server does not tell.
function memory.measure_key(key)
  return tonumber(redis.pcall('MEMORY', 'USAGE', key, 'SAMPLES', '50')) or 0
end

-- Return how many records of a size in bytes fit into a share of `maxmemory`, but at least `min` and at most `max`.
function memory.count_fitting(share, record_bytes, min, max)
  local _, maxmemory = memory.read()
  if (maxmemory or 0) == 0 then
    return max
  end
  return math.min(max, math.max(min, math.floor(share * maxmemory / record_bytes)))
end

return memory
