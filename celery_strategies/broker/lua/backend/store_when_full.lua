-- Store and publish a job's state although Redis is full, if it is only a little over its limit. A result is usually
-- smaller than the message that its ack frees. Where it is not, or the broker is another server, the margin runs out.
-- This script is not bundled with lib/.
-- KEYS: the job's result
-- ARGV: the encoded state, its time to live (seconds; 0 for none)
-- Returns: 1 if the state was stored, else nil
-- Safe to repeat: the call only overwrites the state.
local key, state, ttl = KEYS[1], ARGV[1], ARGV[2]
-- The margin also covers what a starting worker adds to a full server: connections and scripts.
local MARGIN_SHARE, MAX_MARGIN_BYTES = 0.25, 16000000

local info = redis.call('INFO', 'memory')
local used, maxmemory = tonumber(info:match('\nused_memory:(%d+)')), tonumber(info:match('\nmaxmemory:(%d+)')) or 0
used = used - (tonumber(info:match('\nmem_not_counted_for_evict:(%d+)')) or 0)
if used > maxmemory + math.min(MARGIN_SHARE * maxmemory, MAX_MARGIN_BYTES) then
  return nil
end
redis.call('DEL', key) -- See lib/prelude.lua.
redis.call('SET', key, state)
if ttl ~= '0' then
  redis.call('EXPIRE', key, ttl)
end
redis.call('PUBLISH', key, state)
return 1
