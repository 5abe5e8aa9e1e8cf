-- Let the script that follows this text write to a full Redis, if the server is only a little over its limit. What a
-- job writes at its end is usually smaller than the message that its ack frees. Where it is not, or the broker is
-- another server, the margin runs out. This script is not bundled with lib/.
-- KEYS: at least one
-- ARGV: those of the script that follows
-- Returns: what that script returns
-- Errors: MARGIN if the margin is used up
-- Safe to repeat: if that script is.
do
  -- The margin also covers what a starting worker adds to a full server: connections and scripts.
  local MARGIN_SHARE, MAX_MARGIN_BYTES = 0.25, 16000000
  local info = redis.call('INFO', 'memory')
  local used, maxmemory = tonumber(info:match('\nused_memory:(%d+)')), tonumber(info:match('\nmaxmemory:(%d+)')) or 0
  used = used - (tonumber(info:match('\nmem_not_counted_for_evict:(%d+)')) or 0)
  if used > maxmemory + math.min(MARGIN_SHARE * maxmemory, MAX_MARGIN_BYTES) then
    return redis.error_reply('MARGIN used up')
  end
  -- Redis checks maxmemory only at a script's first write: see _prelude.lua. This one changes no key of any type.
  redis.pcall('LTRIM', KEYS[1], 0, -1)
end
