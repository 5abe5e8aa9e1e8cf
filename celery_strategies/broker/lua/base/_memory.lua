-- The server's memory, which bounds what this package keeps beside the waiting jobs.
local memory = {}

-- Return the bytes in use, and `maxmemory`, which is 0 if there is no limit. Both are nil if the server does not tell.
function memory.read()
  -- Unlike CONFIG, INFO is open on most managed servers. If it is refused, the reply is a table.
  local info = tostring(redis.pcall('INFO', 'memory'))
  return tonumber(info:match('\nused_memory:(%d+)')), tonumber(info:match('\nmaxmemory:(%d+)'))
end

-- Return whether Redis refuses writes from outside scripts, for lack of memory.
function memory.is_full()
  local used, maxmemory = memory.read()
  return used and (maxmemory or 0) > 0 and used >= maxmemory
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
