-- A job that has stopped halfway keeps the permits that it has from the concurrency of its task limits.
-- Otherwise another job could run between two parts of a job under limit(to=1).
--
-- Such a job waits in a subqueue of its own, which owns the permits. However the job leaves that subqueue, by a fetch,
-- a purge or a rollback, the permits therefore go with it or are freed. The queue's state hash has an entry for it:
--   job, limits       the reference to its record, and the ids of the limits
--   is_delayed        true if a slot has put the job back, for a pause or a back-off
--   waits             by limit id: `since` when another job has wanted the permit, and its `patience` (ms)
--
-- A freed permit leaves the job's reference in `last_holder`, and the limit's next start deletes that. So a job can
-- tell whether its lock has been another's: see acquire_limits.lua.
local limits = require('limits')
local queues = require('queues')
local running = require('running')

local permits = {}

-- For how long a job may keep a permit from one that could start: if it is held back, or if it only lacks a slot.
local HELD_BACK_MS = 10000
local CROWDED_OUT_MS = 3600000
-- How many of a queue's waiters are asked whether they could start.
local MAX_WAITERS = 20

-- Move the permits of a reservation to a new subqueue, and return that. The caller must push the job to it.
-- Returns nil if the job has no permits, or no state to resume from.
function permits.keep(reservation, is_delayed)
  local tenant = ids.parse_subqueue(reservation.subqueue)
  local owner = ids.resume_limit(reservation.queue, reservation.tag)
  local kept = {}
  local others = {}
  for _, limit_id in ipairs(reservation.has_checkpoint and reservation.limits or {}) do
    local state = ids.parse_limit(limit_id) == 'task' and limits.get_state(limit_id)
    -- In a deploy, a limit may have no rule for a while: see limit_rules.drop_if_orphaned().
    local is_permit = state and (state.saturated ~= nil or state.is_undeclared)
    table.insert(is_permit and kept or others, limit_id)
  end
  if #kept == 0 then
    return nil
  end
  for _, limit_id in ipairs(kept) do
    running.remove(limit_id, tenant, reservation.tag)
    running.add(limit_id, tenant, owner)
  end
  local waits = not reservation.admitted and reservation.waits or {}
  local entry = { job = reservation.job, limits = kept, is_delayed = is_delayed, waits = waits }
  call('HSET', keys.state(reservation.queue), owner, cjson.encode(entry))
  reservation.limits = others
  return ids.throttled_subqueue(tenant, owner)
end

-- Return whether a reserved job has a permit of a limit without a key.
function permits.has_shared(reservation)
  for _, limit_id in ipairs(reservation.limits or {}) do
    local is_shared = ids.parse_limit(limit_id) == 'task' and not ids.is_keyed_limit(limit_id)
    if is_shared and limits.get_state(limit_id).concurrency then
      return true
    end
  end
end

local function set_last_holder(limit_id, ref)
  return call('SET', keys.last_holder(limit_id), ref, 'PX', clock.DAY_MS)
end

-- Let a reserved job, which is about to lose its permits, resume later unless another job has had one of its locks.
function permits.note_last_holder(reservation)
  for _, limit_id in ipairs(reservation.limits or {}) do
    if ids.parse_limit(limit_id) == 'task' and limits.get_state(limit_id).concurrency then
      set_last_holder(limit_id, reservation.job)
    end
  end
end

-- Free one permit. Returns false if the job has lost it: to review(), or because keys were deleted from outside.
local function free(limit_id, tenant, owner, entry)
  limits.mark_changed(limit_id)
  return running.remove(limit_id, tenant, owner) and set_last_holder(limit_id, entry.job)
end

-- Return the entry of a job that waits with permits, or nil.
local function get_entry(queue, owner)
  return commands.decode(call('HGET', keys.state(queue), owner), keys.state(queue))
end

-- Free the permits of such a subqueue, and return its entry with those that the job still had.
function permits.free(queue, subqueue)
  local tenant, owner = ids.parse_subqueue(subqueue)
  local entry = get_entry(queue, owner) or {}
  local freed = {}
  for _, limit_id in ipairs(entry.limits or {}) do
    freed[#freed + 1] = free(limit_id, tenant, owner, entry) and limit_id or nil
  end
  call('HDEL', keys.state(queue), owner)
  entry.limits = freed
  return entry
end

-- Give the result of free() to the new reservation of the same job. No rate is charged again.
function permits.restore(reservation, tag, entry)
  reservation.limits = reservation.limits or {}
  reservation.costs = {}
  reservation.has_checkpoint = true
  reservation.waits = entry.waits
  for _, limit_id in ipairs(entry.limits) do
    running.add(limit_id, ids.parse_subqueue(reservation.subqueue), tag)
    table.insert(reservation.limits, limit_id)
    reservation.costs[limit_id] = 0
  end
end

-- Return whether a tenant's jobs cannot start in a queue soon, however many of the running jobs end.
local function is_held_back(queue, tenant)
  local options = queues.get_options(queue) or {}
  for _, limit_id in ipairs({ ids.queue_limit(queue), unpack(queues.get_tenant_limits(queue, tenant, options)) }) do
    local state = limits.get_state(limit_id, options)
    if state.concurrency == 0 or state.available_at > clock.now_ms + HELD_BACK_MS then
      return true
    end
  end
  return call('EXISTS', keys.consumers(queue)) == 0
end

-- Return whether a job that is not held back waits for a permit.
local function is_wanted(limit_id)
  local state = limits.get_state(limit_id)
  local is_contested = state.saturated and not state.is_halted
  for _, queue in ipairs(is_contested and call('SMEMBERS', keys.blocked_queues(limit_id)) or {}) do
    for _, waiter in ipairs(call('ZRANGE', keys.wait_list(queue, limit_id), 0, MAX_WAITERS - 1)) do
      if not is_held_back(queue, (ids.parse_subqueue(select(2, ids.parse_waiter(waiter))))) then
        return true
      end
    end
  end
end

-- Return whether `owner`, which stands for a delivery tag among a limit's running jobs, is a job that waits to resume.
-- Frees the permit if the job has kept it from another for too long.
function permits.review(limit_id, tenant, owner)
  local queue = owner:match('^resume:(.*)' .. constants.ID_SEPARATOR)
  local entry = queue and get_entry(queue, owner)
  if not entry then
    return false
  end
  local patience = (entry.is_delayed or is_held_back(queue, tenant)) and HELD_BACK_MS or CROWDED_OUT_MS
  local wait = entry.waits[limit_id]
  if not is_wanted(limit_id) then
    wait = nil
  elseif not wait or wait.patience ~= patience then
    wait = { patience = patience, since = clock.now_ms }
  elseif clock.now_ms - wait.since >= patience then
    free(limit_id, tenant, owner, entry)
  end
  entry.waits[limit_id] = wait
  call('HSET', keys.state(queue), owner, cjson.encode(entry))
  return true
end

return permits
