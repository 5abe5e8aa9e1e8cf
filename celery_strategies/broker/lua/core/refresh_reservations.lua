-- Refresh a batch of one worker's reservations: restart their visibility timeout, stop counting jobs that have exceeded
-- a limit's duration, and count jobs that started before their queue or tenant had a limit, or whose entry was lost.
-- ARGV: prefix, worker id, cursor (0 at first)
-- Returns: {the next cursor, which is 0 after the last batch; the number of corrections to the running jobs}
-- Safe to repeat: the result depends only on the reservations and the time.
local call = require('commands').call
local clock = require('clock')
local ids = require('ids')
local keys = require('keys')
local limits = require('limits')
local queues = require('queues')
local reservations = require('reservations')
local running = require('running')

local worker_id, worker_key = ARGV[2], keys.worker(ARGV[2])
local options_cache, has_rule_cache, corrections = {}, {}, 0

-- Return the ids of the queue and tenant limits that currently have a rule for a reserved job.
local function get_applicable_limits(reservation)
  local queue = reservation.queue
  options_cache[queue] = options_cache[queue] or queues.get_options(queue) or {}
  local options, applicable = options_cache[queue], {}
  if not options.has_limits or reservation.detached then
    return applicable
  end
  local tenant = ids.parse_subqueue(reservation.subqueue)
  local candidates = { ids.queue_limit(queue), tenant ~= ids.NO_TENANT and ids.tenant_limit(queue, tenant) or nil }
  for _, limit_id in ipairs(candidates) do
    if has_rule_cache[limit_id] == nil then
      has_rule_cache[limit_id] = limits.get_state(limit_id, options).has_rule or false
    end
    if has_rule_cache[limit_id] then
      applicable[#applicable + 1] = limit_id
    end
  end
  return applicable
end

-- Drop expired limits from a reservation, and add newly applicable ones. Saves the reservation if it has changed, and
-- returns the ids of the limits that it now holds.
local function refresh_limits(reservation)
  local limit_ids, held, is_changed = {}, {}, false
  for _, limit_id in ipairs(reservation.limits or {}) do
    held[limit_id] = true
    if clock.now_ms < ((reservation.limit_expiry or {})[limit_id] or math.huge) then
      limit_ids[#limit_ids + 1] = limit_id
    else
      limits.release(limit_id, reservation)
      is_changed, corrections = true, corrections + 1
    end
  end
  for _, limit_id in ipairs(get_applicable_limits(reservation)) do
    if not held[limit_id] then
      limit_ids[#limit_ids + 1], is_changed = limit_id, true
    end
  end
  if is_changed then
    reservation.limits = #limit_ids > 0 and limit_ids or nil
    reservations.save(reservation)
  end
  return limit_ids
end

local visibility_seconds = tonumber(call('HGET', worker_key, 'visibility_seconds')) or 0
if ARGV[3] == '0' then
  call('HDEL', worker_key, 'refresh_at')
end
local cursor, fields = unpack(call('HSCAN', worker_key, ARGV[3], 'COUNT', 200))
for _, reservation in ipairs(reservations.decode_all(worker_id, fields)) do
  reservations.extend_visibility(reservation.tag, visibility_seconds)
  for _, limit_id in ipairs(refresh_limits(reservation)) do
    if running.add(limit_id, ids.parse_subqueue(reservation.subqueue), reservation.tag) then
      limits.mark_count_changed(limit_id)
      corrections = corrections + 1
    end
  end
  reservations.plan_refresh(reservation)
end
limits.finish()
return { cursor, corrections }
