-- The Redis server's Unix time, which is read once in each call. Leases, rates and pauses use only this clock.

-- Return the fields of the clock.
local function read_time()
  local time = redis.call('TIME')
  local seconds = tonumber(time[1])
  local microseconds = tonumber(time[2])
  return {
    now_seconds = seconds,
    now_ms = seconds * 1000 + math.floor(microseconds / 1000),
    -- With a fractional part, to order events within a millisecond.
    precise_ms = seconds * 1000 + microseconds / 1000,
    -- A string, because Lua formats numbers with only 14 digits.
    now_us = time[1] .. ('00000' .. time[2]):sub(-6),
  }
end

return setmetatable({ DAY_MS = 86400000 }, {
  __index = function(_, field)
    this_call.time = this_call.time or read_time()
    return this_call.time[field]
  end,
})
