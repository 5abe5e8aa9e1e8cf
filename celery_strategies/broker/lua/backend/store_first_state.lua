-- Store and publish a job's state in the result backend, unless it has one. This script is not bundled with lib/.
-- KEYS: the job's result
-- ARGV: the encoded state, its time to live (seconds; 0 for none), the most bytes of an existing state to return
-- Returns: nil if the state was stored, else the existing one, or an empty string if that is longer
-- Safe to repeat: the second call returns the state that the first has stored.
local key, state, ttl = KEYS[1], ARGV[1], ARGV[2]

local length = redis.call('STRLEN', key)
if length > 0 then
  return length > tonumber(ARGV[3]) and '' or redis.call('GET', key)
elseif ttl == '0' then
  redis.call('SET', key, state)
else
  redis.call('SET', key, state, 'EX', ttl)
end
redis.call('PUBLISH', key, state)
