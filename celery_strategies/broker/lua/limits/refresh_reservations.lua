-- Refresh a batch of one worker's reservations: stop counting jobs that have exceeded a limit's duration, and
-- count jobs that started before their queue had a limit, or whose entry was lost.
-- ARGV: prefix, worker id, cursor (0 at first)
-- Returns: {the next cursor, which is 0 after the last batch; the number of corrections to the running jobs}
-- Safe to repeat: the result depends only on the reservations and the time.
local limits = require('limits')
local queues = require('queues')
local reservations = require('reservations')
local running = require('running')

local worker_id = ARGV[2]
local worker_key = keys.worker(ARGV[2])
local has_rule_cache = {}
local corrections = 0

-- Return whether the queue of a reserved job has a rule for it.
local function has_queue_rule(reservation)
  local queue = reservation.queue
  if has_rule_cache[queue] == nil then
    local options = queues.get_options(queue) or {}
    has_rule_cache[queue] = options.has_limits and limits.get_state(ids.queue_limit(queue), options).has_rule or false
  end
  return has_rule_cache[queue] and not reservation.detached
end

-- Drop expired limits from a reservation, and add newly applicable ones. Saves the reservation if it has changed, and
-- returns the ids of the limits that it now holds.
local function refresh_limits(reservation)
  local limit_ids = {}
  local held = {}
  local is_changed = false
  for _, limit_id in ipairs(reservation.limits or {}) do
    held[limit_id] = true
    if clock.now_ms < ((reservation.limit_expiry or {})[limit_id] or math.huge) then
      limit_ids[#limit_ids + 1] = limit_id
    else
      limits.release(limit_id, reservation, true)
      is_changed = true
      corrections = corrections + 1
    end
  end
  local queue_limit = ids.queue_limit(reservation.queue)
  if not held[queue_limit] and has_queue_rule(reservation) then
    limit_ids[#limit_ids + 1] = queue_limit
    is_changed = true
  end
  if is_changed then
    reservation.limits = #limit_ids > 0 and limit_ids or nil
    reservations.save(reservation)
  end
  return limit_ids
end

if ARGV[3] == '0' then
  call('HDEL', worker_key, 'refresh_at')
end
local cursor, fields = unpack(call('HSCAN', worker_key, ARGV[3], 'COUNT', 200))
for _, reservation in ipairs(reservations.decode_all(worker_id, fields)) do
  for _, limit_id in ipairs(refresh_limits(reservation)) do
    if running.add(limit_id, ids.parse_subqueue(reservation.subqueue), reservation.tag) then
      limits.mark_count_changed(limit_id)
      corrections = corrections + 1
    end
  end
  reservations.plan_refresh(reservation)
end
return { cursor, corrections }
