-- Change the rules and pauses of limits.
local clock = require('clock')
local keys = require('keys')
local limits = require('limits')

local limit_rules = {}

local RULE_FIELDS = { 'override', 'concurrency', 'interval_ms', 'burst', 'workers' }

-- Make a limit's hash expire one day after `needed_ms` from now. An overridden limit never expires.
function limit_rules.refresh_expiry(limit_id, needed_ms)
  local key = keys.limit(limit_id)
  if redis.call('HEXISTS', key, 'override') == 1 then
    redis.call('PERSIST', key)
  else
    redis.call('PEXPIRE', key, clock.DAY_MS + math.floor(needed_ms))
  end
end

-- Replace a limit's rule with {concurrency, interval_ms, burst, workers}, all optional. `source` is 'default' (from
-- code; ignored while an override exists), 'override' (from an operator) or 'cleared' (removes the override).
function limit_rules.set(limit_id, rule, source)
  local key = keys.limit(limit_id)
  local stored = redis.call('HMGET', key, unpack(RULE_FIELDS))
  if stored[1] and source == 'default' then
    return
  end
  rule.override = source == 'override' and 1 or nil
  for i, field in ipairs(RULE_FIELDS) do
    local value = rule[field] and tostring(rule[field]) or false
    if value ~= stored[i] then
      if value then
        redis.call('HSET', key, field, value)
      else
        redis.call('HDEL', key, field)
      end
      limits.mark_changed(limit_id)
    end
  end
end

-- Return the Unix time (ms) at which a limit's pause ends, or 0 if there is no pause.
function limit_rules.get_paused_until(limit_id)
  return tonumber(redis.call('HGET', keys.limit(limit_id), 'paused_until') or 0)
end

-- Let no job of a limit start until a Unix time in milliseconds.
function limit_rules.pause(limit_id, until_ms)
  redis.call('HSET', keys.limit(limit_id), 'paused_until', until_ms)
  limit_rules.refresh_expiry(limit_id, math.max(0, until_ms - clock.now_ms))
  limits.mark_changed(limit_id)
end

-- End the pause of a limit.
function limit_rules.resume(limit_id)
  redis.call('HDEL', keys.limit(limit_id), 'paused_until')
  redis.call('ZREM', keys.limit_timers, limit_id)
  limits.mark_changed(limit_id)
end

return limit_rules
