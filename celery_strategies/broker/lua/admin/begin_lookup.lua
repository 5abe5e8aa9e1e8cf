-- Make scripts record the moves of some jobs for a while. See _lookups.lua.
-- ARGV: prefix, duration (ms), then task ids
-- Returns: {the value of the key `lookups`, then the last recorded move of each job, or an empty string}
-- Safe to repeat: it only extends the time.
local call = require('commands').call
local clock = require('clock')
local keys = require('keys')

local duration_ms = tonumber(ARGV[2])

-- Make a key last for the duration, and return its value. A new key gets the value `initial`.
local function keep(key, initial)
  local value = call('GET', key)
  if not value then
    call('SET', key, initial, 'PX', duration_ms)
  elseif call('PTTL', key) < duration_ms then
    call('PEXPIRE', key, duration_ms)
  end
  return value or initial
end

local values = { keep(keys.lookups, clock.now_us) }
for i = 3, #ARGV do
  values[i - 1] = keep(keys.lookup(ARGV[i]), '')
end
return values
