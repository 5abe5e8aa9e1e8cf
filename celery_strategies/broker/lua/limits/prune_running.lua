-- Check a batch of the limits' running jobs, and remove those that have no reservation, as after a key was deleted.
-- Also takes back the permits that a waiting job has kept for too long.
-- ARGV: prefix, interval (ms; a pass does not begin this soon after any worker's last one; 0 forces it), cursor (0 at
--   first)
-- Returns: {the next cursor, which is 0 after the last batch; the number of jobs removed}
-- Safe to repeat: the result depends only on the reservations and the time.
local interval_ms = ARGV[2]
local cursor = ARGV[3]
if cursor == '0' and interval_ms ~= '0' and not call('SET', keys.running_pruned, 1, 'NX', 'PX', interval_ms) then
  return { '0', 0 }
end
local limits = require('limits')
local reservations = require('reservations')
local running = require('running')

-- Return whether a job holds a limit, in a slot or while it waits to resume.
local function holds(limit_id, tenant, tag)
  for _, held in ipairs((reservations.find(tag) or {}).limits or {}) do
    if held == limit_id or held:find('^tenant:') and limit_id:find('^overall:') then
      return true
    end
  end
  return require('permits').review(limit_id, tenant, tag)
end

local removed = 0
local next_cursor, entries = unpack(call('ZSCAN', keys.running, cursor, 'COUNT', 100))
for i = 1, #entries, 2 do
  local limit_id, tenant, tag = running.parse(entries[i])
  if not limit_id or not holds(limit_id, tenant, tag) then
    removed = removed + call('ZREM', keys.running, entries[i])
    limits.mark_count_changed(limit_id or '')
  end
end
return { next_cursor, removed }
