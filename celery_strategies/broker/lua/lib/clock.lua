-- The Redis server's Unix time at the start of the script. Leases, rates and pauses use only this clock.
local time = redis.call('TIME')
local seconds, microseconds = tonumber(time[1]), tonumber(time[2])

return {
  DAY_MS = 86400000,
  now_seconds = seconds,
  now_ms = seconds * 1000 + math.floor(microseconds / 1000),
  -- With a fractional part, to order events within a millisecond.
  precise_ms = seconds * 1000 + microseconds / 1000,
  -- A string, because Lua formats numbers with only 14 digits.
  now_us = time[1] .. string.format('%06d', microseconds),
}
