-- The server's memory, which bounds what this package keeps beside the waiting jobs.
local memory = {}

-- Return the bytes that count toward `maxmemory`, and that limit, which is 0 if there is none. Each is nil if the
-- server does not tell. Unlike CONFIG, INFO is open on most managed servers, but some refuse it in scripts.
function memory.read()
  local info = tostring(redis.pcall('INFO', 'memory'))
  local used = tonumber(info:match('\nused_memory:(%d+)'))
  local maxmemory = tonumber(info:match('\nmaxmemory:(%d+)'))
  if not used or (maxmemory or 0) == 0 then
    return used, maxmemory
  end
  local uncounted = info:match('\nmem_not_counted_for_evict:(%d+)') or 0
  return used - uncounted, maxmemory
end

-- Return the share of `maxmemory` that was in use when this call first asked. It is 0 if the server does not tell.
function memory.get_used_share()
  if not this_call.used_share then
    local used, maxmemory = memory.read()
    this_call.used_share = used and (maxmemory or 0) > 0 and used / maxmemory or 0
  end
  return this_call.used_share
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
