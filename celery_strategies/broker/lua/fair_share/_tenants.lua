-- Where fair share keeps a priority's waiting tenants, and their state. _fair_share.lua has the overview.
--
-- A priority's index lists its subqueues, and the score of a tenant's main subqueue is one of these:
--   its finish time  if the tenant has no running job
--   BUSY             if it has. The priority's set `loads` then has an entry for it, scored by its load.
--   BLOCKED          if it must wait for a limit. Throttled subqueues always have this score.
-- So a fetch compares the first of the index with the first few of `loads`, however many tenants there are.
local running = require('running')

-- An entry of `loads`: finish time, running jobs, weight, tenant. Equal loads are thus sorted by finish time.
local ENTRY_FORMAT = '%020.0f %d %s %s'

local tenants = {
  BLOCKED = 'inf',
  BUSY = '-inf',
}

-- Return the field of the queue's state hash that holds the weight from a tenant's latest message.
function tenants.weight_field(priority, tenant)
  return 'weight:' .. priority .. ':' .. tenant
end

-- Return the field of the queue's state hash that holds a copy of a tenant's entry in `loads`.
local function entry_field(priority, tenant)
  return 'load:' .. priority .. ':' .. tenant
end

-- Return the field of the queue's state hash that keeps a tenant's turn while all its jobs wait for task limits. The
-- field has the tenant's finish time, and how far that was behind the virtual time when the wait began.
local function turn_field(priority, tenant)
  return 'turn:' .. priority .. ':' .. tenant
end

-- Return what the queue's state hash says about a tenant in a priority, as the tenant's state:
--   queue, priority, tenant
--   weight        an operator's override, else the header, else 1. A string, as Redis has it.
--   header        the weight header as a number, or nil
--   entry, field  the tenant's entry in `loads` or false, and the field that holds it
--   virtual_time  the priority's
--   priorities    the digits of the priorities in which the queue has had tenants
--   lagging       the subqueue from lagging.mark(), or false
--   exempt_tag    the delivery tag of the queue's exempt job, or false
--   share_by_time
-- Redis forgets the header when a tenant has no waiting job. A reservation then gives it as `known_header`.
function tenants.get_state(queue, priority, tenant, known_header)
  priority = '' .. priority
  local field = entry_field(priority, tenant)
  local header_field = tenants.weight_field(priority, tenant)
  local override_field = 'weight_override:' .. tenant
  local time_field = 'time:' .. priority
  local lagging = 'lagging:' .. priority
  local key = keys.state(queue)
  local stored = call(
    'HMGET',
    key,
    field,
    header_field,
    override_field,
    time_field,
    'priorities',
    'share_by_time',
    lagging,
    constants.EXEMPT_FIELD
  )
  local override = tonumber(stored[3]) and stored[3]
  local header = tonumber(stored[2]) and stored[2]
  return {
    queue = queue,
    priority = priority,
    tenant = tenant,
    weight = '' .. (override or header or known_header or '1'),
    header = tonumber(stored[2]),
    entry = stored[1],
    field = field,
    virtual_time = tonumber(stored[4]) or 0,
    priorities = stored[5] or '',
    share_by_time = stored[6],
    lagging = stored[7],
    exempt_tag = stored[8],
  }
end

-- Return a tenant's state as a turn, which also has its `finish_time` and the `count` of its running jobs.
function tenants.build_turn(queue, priority, tenant, finish_time, count)
  local turn = tenants.get_state(queue, priority, tenant)
  turn.finish_time = tonumber(finish_time)
  turn.count = tonumber(count)
  return turn
end

-- Return the number of jobs that a tenant is running in its queue.
function tenants.count_running(state)
  return running.count(ids.tenant_limit(state.queue, state.tenant))
end

-- Return a subqueue's score in the index as a string, or false if it is not listed.
function tenants.get_score(queue, priority, subqueue)
  return call('ZSCORE', keys.subqueues(queue, priority), subqueue)
end

-- Return the first tenant of a priority's index and its score, or nil if no tenant is eligible.
function tenants.get_first(queue, priority)
  local tenant, score = unpack(call('ZRANGE', keys.subqueues(queue, priority), '0', '0', 'WITHSCORES'))
  if score == tenants.BLOCKED then
    return nil
  end
  return tenant, score
end

-- Return whether any tenant is eligible in one of the `priorities`, a string of digits.
function tenants.has_eligible(queue, priorities)
  for priority in priorities:gmatch('%d') do
    if tenants.get_first(queue, priority) then
      return true
    end
  end
  return false
end

-- Return a tenant's finish time, or nil if it is blocked or not listed.
function tenants.get_finish_time(state)
  if state.entry then
    return tonumber(state.entry:match('^%S+'))
  end
  local score = tenants.get_score(state.queue, state.priority, state.tenant)
  if score == tenants.BUSY then
    return state.virtual_time -- The state hash was deleted from outside.
  elseif score and score ~= tenants.BLOCKED then
    return tonumber(score)
  end
end

-- Return the score of an entry of `loads`. It is a whole number at the usual weight of 1, because Redis parses each
-- fractional score of a small set anew whenever it searches the set.
function tenants.get_load_score(count, weight)
  if weight == 1 then
    return count
  end
  return count / weight * (1 + count * constants.LOAD_SKEW)
end

-- List a tenant as *eligible*, which means that a fetch may take its next job.
-- `count` is the number of its running jobs.
function tenants.place(state, finish_time, count)
  local queue = state.queue
  local priority = state.priority
  local tenant = state.tenant
  local loads = keys.loads(queue, priority)
  if state.entry then
    call('ZREM', loads, state.entry)
  end
  if count > 0 then
    local entry = ENTRY_FORMAT:format(finish_time, count, state.weight, tenant)
    call('ZADD', loads, tenants.get_load_score(count, tonumber(state.weight)), entry)
    call('HSET', keys.state(queue), state.field, entry)
  elseif state.entry then
    call('HDEL', keys.state(queue), state.field)
  end
  if count == 0 or not state.entry then
    call('ZADD', keys.subqueues(queue, priority), count > 0 and tenants.BUSY or finish_time, tenant)
    if not state.priorities:find(priority, 1, true) then
      call('HSET', keys.state(queue), 'priorities', state.priorities .. priority)
    end
  end
end

-- Add `delta` to the finish time of a tenant that is eligible, and update its load. Does nothing for any other.
function tenants.reposition(state, delta)
  local finish_time = tenants.get_finish_time(state)
  if finish_time then
    tenants.place(state, finish_time + delta, tenants.count_running(state))
  end
end

-- Update a tenant's load in the other priorities of its queue.
function tenants.reposition_elsewhere(state)
  for i = 1, #state.priorities do
    local priority = state.priorities:sub(i, i)
    if priority ~= state.priority then
      tenants.reposition(tenants.get_state(state.queue, priority, state.tenant), 0)
    end
  end
end

-- Add `delta` to the virtual finish time of a tenant. A blocked tenant stays blocked, and an unlisted one unlisted.
function tenants.adjust(queue, priority, tenant, delta)
  tenants.reposition(tenants.get_state(queue, priority, tenant), delta)
end

-- List a subqueue in the index as BLOCKED, so that fetches skip it. Returns whether it was not listed before.
-- Overwrites any score, and does not put the subqueue on a wait list.
function tenants.block(queue, priority, subqueue)
  local field = entry_field(priority, subqueue)
  local entry = call('HGET', keys.state(queue), field)
  if entry then
    call('ZREM', keys.loads(queue, priority), entry)
    call('HDEL', keys.state(queue), field)
  end
  return call('ZADD', keys.subqueues(queue, priority), tenants.BLOCKED, subqueue) == 1
end

-- Remove a tenant's main subqueue from the index. If the tenant `has_throttled` jobs, keep its weight and its turn.
-- Otherwise each of those jobs would wait for a whole stride twice: on the limit's wait list, and again here.
-- Returns whether the tenant was listed, or has had a lone turn.
function tenants.unlist(state, has_throttled)
  local queue = state.queue
  local priority = state.priority
  local tenant = state.tenant
  if has_throttled then
    local finish_time = tenants.get_finish_time(state)
    local turn = finish_time and ('%.0f %.0f'):format(finish_time, math.max(0, state.virtual_time - finish_time))
    call('HSET', keys.state(queue), turn_field(priority, tenant), turn or '')
    call('HDEL', keys.state(queue), state.field)
  else
    call('HDEL', keys.state(queue), turn_field(priority, tenant), tenants.weight_field(priority, tenant), state.field)
  end
  if state.entry then
    call('ZREM', keys.loads(queue, priority), state.entry)
  end
  return state.is_lone or call('ZREM', keys.subqueues(queue, priority), tenant) == 1
end

-- Return the turn that unlist() has kept for a tenant, if any: its finish time, and how far that was behind the virtual
-- time.
function tenants.get_kept_turn(state)
  local turn = call('HGET', keys.state(state.queue), turn_field(state.priority, state.tenant)) or ''
  return turn:match('^(%-?%d+) (%d+)$')
end

return tenants
