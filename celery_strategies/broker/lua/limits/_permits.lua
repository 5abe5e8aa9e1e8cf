-- A job that has stopped halfway keeps its permits, the places that it has in the concurrency of its task limits.
-- Otherwise another job could run between two parts of a job under limit(to=1).
--
-- Such a job waits in a subqueue of its own, which owns the permits. However the job leaves that subqueue, by a fetch,
-- a purge or a rollback, the permits therefore go with it or are freed.
local commands = require('commands')
local ids = require('ids')
local keys = require('keys')
local limits = require('limits')
local running = require('running')

local call = commands.call

local permits = {}

-- Move the permits of a reservation to a new subqueue, and return that. The caller must push the job to it.
-- Returns nil if the job has no permits, or no state to resume from.
function permits.keep(reservation)
  local tenant = ids.parse_subqueue(reservation.subqueue)
  local owner, kept, others = ids.resume_limit(reservation.queue, reservation.tag), {}, {}
  for _, limit_id in ipairs(reservation.has_state and reservation.limits or {}) do
    local state = ids.parse_limit(limit_id) == 'task' and limits.get_state(limit_id)
    -- In a deploy, a limit may have no rule for a while: see limit_rules.drop_if_orphaned().
    local is_permit = state and (state.saturated ~= nil or not state.has_rule)
    table.insert(is_permit and kept or others, limit_id)
  end
  if #kept == 0 then
    return nil
  end
  for _, limit_id in ipairs(kept) do
    running.remove(limit_id, tenant, reservation.tag)
    running.add(limit_id, tenant, owner)
  end
  call('HSET', keys.state(reservation.queue), owner, cjson.encode(kept))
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

-- Free the permits of such a subqueue, and return the ids of their limits.
function permits.free(queue, subqueue)
  local tenant, owner = ids.parse_subqueue(subqueue)
  local key, freed = keys.state(queue), {}
  for _, limit_id in ipairs(commands.decode(call('HGET', key, owner), key) or {}) do
    -- If the set of running jobs was deleted from outside, another job may have the permit by now.
    freed[#freed + 1] = running.remove(limit_id, tenant, owner) and limit_id or nil
    limits.mark_changed(limit_id)
  end
  call('HDEL', key, owner)
  return freed
end

-- Give the result of free() to the new reservation of the same job. No rate is charged again.
function permits.restore(reservation, tag, limit_ids)
  reservation.limits, reservation.costs, reservation.has_state = reservation.limits or {}, {}, true
  for _, limit_id in ipairs(limit_ids) do
    running.add(limit_id, ids.parse_subqueue(reservation.subqueue), tag)
    table.insert(reservation.limits, limit_id)
    reservation.costs[limit_id] = 0
  end
end

-- Return whether `owner`, which stands for a delivery tag among a limit's running jobs, is a job that waits to resume.
function permits.is_kept(owner)
  local queue = owner:match('^resume:(.*)' .. constants.ID_SEPARATOR)
  return queue ~= nil and call('HEXISTS', keys.state(queue), owner) == 1
end

return permits
