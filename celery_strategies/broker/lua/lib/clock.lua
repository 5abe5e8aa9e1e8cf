-- The Redis server's Unix time at the start of the script. Leases, rates and pauses use only this clock.
local time = redis.call('TIME')

return {
  DAY_MS = 86400000,
  now_seconds = time[1],
  now_ms = time[1] * 1000 + math.floor(time[2] / 1000),
  -- With a fractional part, to order events within a millisecond.
  precise_ms = time[1] * 1000 + time[2] / 1000,
  -- A string, because Lua formats numbers with only 14 digits.
  now_us = time[1] .. string.format('%06d', time[2]),
}
