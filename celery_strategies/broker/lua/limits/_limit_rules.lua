-- Change the rules and pauses of limits.
local limits = require('limits')

local limit_rules = {}

local RULE_FIELDS = {
  'concurrency',
  'interval_ms',
  'burst',
  'workers',
  'workers_queue',
  'workers_seen_at',
  'author',
}
-- The fields that do not affect the limit's capacity.
local BOOKKEEPING = { workers_queue = true, workers_seen_at = true, author = true }

-- Mark a limit as changed, and make its hash expire one day after its pause, or after `needed_ms` from now. A limit
-- that an operator has overridden or paused never expires. limits.unblock_changed() shortens the expiry of a keyed
-- limit that is not in use.
local function note_change(limit_id, needed_ms)
  limits.mark_changed(limit_id)
  local key = keys.limit(limit_id)
  local pause_ms = (tonumber(call('HGET', key, 'paused_until')) or 0) - clock.now_ms
  if call('HEXISTS', key, 'override') == 1 or limits.is_paused_by_operator(limit_id, pause_ms) then
    call('PERSIST', key)
  else
    call('PEXPIRE', key, clock.DAY_MS + math.floor(math.max(needed_ms, pause_ms)))
  end
end

-- Store the rule that the code gives a task limit, which has any of the RULE_FIELDS. An override is separate: see
-- _precedence.lua. If more than BOOKKEEPING changes, refreshes the expiry and marks the limit as changed.
function limit_rules.declare(limit_id, rule)
  local key = keys.limit(limit_id)
  local stored = call('HMGET', key, unpack(RULE_FIELDS))
  local is_changed = false
  for i, field in ipairs(RULE_FIELDS) do
    local value = rule[field] and tostring(rule[field]) or false
    if value ~= stored[i] then
      commands.set_or_delete(key, field, value)
      is_changed = is_changed or not BOOKKEEPING[field]
    end
  end
  if is_changed then
    note_change(limit_id, rule.interval_ms or 0)
  end
end

-- Replace a limit's override, or remove it with nil. Refreshes the limit's expiry and marks it as changed.
function limit_rules.override(limit_id, override)
  local key = keys.limit(limit_id)
  commands.set_or_delete(key, 'override', override and cjson.encode(override))
  note_change(limit_id, tonumber(call('HGET', key, 'interval_ms')) or 0)
  limit_rules.update_index(limit_id)
end

-- Remove a task limit's rule if the worker that stored it has left. A throttled job is then fetched, and its slot
-- stores the rule of the current code before the job can start. An override stays.
function limit_rules.drop_if_orphaned(limit_id)
  local author = call('HGET', keys.limit(limit_id), 'author')
  if author and call('HEXISTS', keys.worker(author), 'registered') == 0 then
    limit_rules.declare(limit_id, {})
  end
end

-- Let no job of a limit start until a Unix time in milliseconds, replacing any other pause. Refreshes the limit's
-- expiry and marks it as changed. For a queue or tenant, the caller must also call queues.enable_limits().
function limit_rules.pause(limit_id, until_ms)
  call('HSET', keys.limit(limit_id), 'paused_until', until_ms)
  note_change(limit_id, 0)
end

-- Let no job of a limit start until a Unix time in milliseconds, at most a day from now, unless a longer back-off is in
-- force. Refreshes the limit's expiry and marks it as changed.
function limit_rules.back_off(limit_id, until_ms)
  local key = keys.limit(limit_id)
  call('HSET', key, 'backoff_until', math.max(until_ms, tonumber(call('HGET', key, 'backoff_until')) or 0))
  note_change(limit_id, clock.DAY_MS)
end

-- End the back-off of a limit, forgive its debt, and mark it as changed.
function limit_rules.end_delays(limit_id)
  call('HDEL', keys.limit(limit_id), 'backoff_until', 'debt')
  limits.mark_changed(limit_id)
end

-- End the pause of a limit, refresh its expiry and mark it as changed.
function limit_rules.resume(limit_id)
  call('HDEL', keys.limit(limit_id), 'paused_until')
  note_change(limit_id, 0)
end

-- List a limit in the index of operators' changes until its override or pause ends, or remove it if it has neither.
-- Commands read the index, so that they also show a limit that has no jobs.
function limit_rules.update_index(limit_id)
  local override, paused_until = unpack(call('HMGET', keys.limit(limit_id), 'override', 'paused_until'))
  local is_overall = limit_id:find('^overall:')
  for _, index in ipairs({ keys.overrides, is_overall and keys.tenant_overrides }) do
    if override or (tonumber(paused_until) or 0) > clock.now_ms then
      call('ZADD', index, override and 'inf' or paused_until, limit_id)
    else
      call('ZREM', index, limit_id)
    end
  end
  if is_overall then
    require('queues').announce_tenant_rules()
  end
end

return limit_rules
