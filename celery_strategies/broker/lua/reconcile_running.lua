-- Recompute each limit's running count from the reservations. This repairs damaged counts, counts jobs that started
-- before their queue or tenant had a limit, and stops counting jobs that have exceeded a limit's duration.
-- ARGV: prefix, interval (ms; the call does nothing this soon after any worker's last run; 0 forces a run)
-- Returns: the number of counts corrected
-- Safe to repeat: the counts depend only on the reservations.
local call = require('commands').call
local clock = require('clock')
local ids = require('ids')
local keys = require('keys')
local limits = require('limits')
local queues = require('queues')
local reservations = require('reservations')

local interval_ms = ARGV[2]
if interval_ms ~= '0' and not call('SET', keys.reconciled, 1, 'NX', 'PX', interval_ms) then
  return 0
end

-- How many more limits this call may add to reservations. The next call continues.
local additions_left = 100
local options_cache, has_rule_cache = {}, {}

-- Return the ids of the queue and tenant limits that currently have a rule for a reserved job.
local function get_applicable_limits(reservation)
  local queue, tenant = reservation.queue, ids.parse_subqueue(reservation.subqueue)
  options_cache[queue] = options_cache[queue] or queues.get_options(queue) or {}
  local options, applicable = options_cache[queue], {}
  if not options.has_limits then
    return applicable
  end
  local candidates = { ids.queue_limit(queue), tenant ~= ids.NO_TENANT and ids.tenant_limit(queue, tenant) or nil }
  for _, limit_id in ipairs(candidates) do
    if has_rule_cache[limit_id] == nil then
      has_rule_cache[limit_id] = limits.get_state(limit_id, options).has_rule
    end
    if has_rule_cache[limit_id] then
      applicable[#applicable + 1] = limit_id
    end
  end
  return applicable
end

-- Drop expired limits from a reservation, and add newly applicable ones while `additions_left` lasts. Saves the
-- reservation if it has changed, and returns the ids of the limits that it now holds.
local function refresh_limits(reservation)
  local limit_ids, held, is_changed = {}, {}, false
  for _, limit_id in ipairs(reservation.limits or {}) do
    held[limit_id] = true
    if clock.now_ms < ((reservation.limit_expiry or {})[limit_id] or math.huge) then
      limit_ids[#limit_ids + 1] = limit_id
    else
      is_changed = true
    end
  end
  for _, limit_id in ipairs(additions_left > 0 and get_applicable_limits(reservation) or {}) do
    if not held[limit_id] then
      limit_ids[#limit_ids + 1], is_changed, additions_left = limit_id, true, additions_left - 1
    end
  end
  if is_changed then
    reservation.limits = #limit_ids > 0 and limit_ids or nil
    reservations.save(reservation)
  end
  return limit_ids
end

local stored, actual = {}, {}
local fields = call('HGETALL', keys.running)
for i = 1, #fields, 2 do
  stored[fields[i]], actual[fields[i]] = tonumber(fields[i + 1]), 0
end
for _, worker_id in ipairs(call('ZRANGE', keys.workers, 0, -1)) do
  for _, reservation in ipairs(reservations.list(worker_id)) do
    for _, limit_id in ipairs(refresh_limits(reservation)) do
      actual[limit_id] = (actual[limit_id] or 0) + 1
    end
  end
end

local corrected = 0
for limit_id, count in pairs(actual) do
  if count ~= stored[limit_id] then
    corrected = corrected + 1
    limits.mark_changed(limit_id)
    if count == 0 then
      call('HDEL', keys.running, limit_id)
    else
      call('HSET', keys.running, limit_id, count)
    end
  end
end
if additions_left <= 0 then
  call('DEL', keys.reconciled)
end
limits.finish()
return corrected
