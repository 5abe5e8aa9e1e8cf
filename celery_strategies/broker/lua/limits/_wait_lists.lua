-- The subqueues that wait for a limit, in one sorted set for each limit and queue. Higher priorities go first.
--
-- A tenant limit's wait list is in order of arrival. A task limit goes to the waiter that has had the least of it for
-- its weight: the fewest calls or units of a rate, or the fewest slots of a concurrency. As in _turns.lua, that is
-- measured in virtual time. The limit has one for each priority, which its wait lists in all queues share.
-- A tenant that waits in several queues has a position in each. Every new one follows the tenant's latest, so together
-- they come up as often as a single one would.
--
-- An unblocked waiter still needs a slot, and the limit does not stand idle until it has one. A waiter is therefore
-- *lagging* if the virtual time has passed its position. It then does not wait for its tenant's turn.
local fair_share = require('fair_share')
local lagging = require('lagging')
local loads = require('loads')
local queues = require('queues')
local running = require('running')
local tenants = require('tenants')
local turns = require('turns')

local wait_lists = {}

-- Larger than any position, so that a wait list is ordered by priority first.
local PRIORITY_SCALE = 1e14
-- The virtual time of about a billion jobs. A time that reaches twice this is rebased: it goes back by whole periods.
local PERIOD = 1e13
-- The virtual time that one job costs at weight 1, and at most.
local DEFAULT_STEP = 10080
local MAX_STEP = 1e7
-- How many waiters with running jobs are compared for one free permit.
local MAX_COMPARED = 64
-- If no slot fetches an unblocked waiter within this time, the next one is unblocked too. A tenant that is passed over
-- may not get a slot for hours, and must not keep the limit from the others.
local UNBLOCK_DELAY_MS = 100
-- A cost counts as one job for each STEP_MS that it takes to accrue, up to an hour. The virtual time thus grows at the
-- same pace whatever the unit.
local STEP_MS = 100
local MAX_STEPS = 36000
-- See give_head_start().
local MAX_HEAD_START_MS = 1000

-- Return the virtual time of one job of a tenant on a task limit's wait list, which is coarser than that of fair share.
local function get_step(queue, priority, tenant, limit_id)
  local is_rate = require('precedence').read(limit_id, {}).interval_ms ~= nil
  local stride = fair_share.get_stride(queue, priority, tenant, is_rate)
  return math.max(1, math.min(MAX_STEP, math.floor(DEFAULT_STEP * stride / turns.DEFAULT_STRIDE + 0.5)))
end

-- Return the field of the queue's state hash with a throttled subqueue's position, which outlasts an unblocking.
local function position_field(priority, subqueue)
  return 'position:' .. ids.waiter(priority, subqueue)
end

-- Return the field of a task limit's hash that names the queue with a tenant's latest position.
local function latest_field(priority, tenant)
  return 'latest:' .. priority .. ':' .. tenant
end

-- Return the virtual time of a task limit in a priority.
local function get_time(limit_id, priority)
  return tonumber(call('HGET', keys.limit(limit_id), 'time:' .. priority)) or 0
end

-- Set a field of a task limit's hash, which may have expired.
local function set_field(limit_id, field, value)
  local key = keys.limit(limit_id)
  if call('HSET', key, field, value) == 1 and call('HLEN', key) == 1 then
    call('PEXPIRE', key, clock.DAY_MS)
  end
end

-- Add a subqueue to a limit's wait list, or move it, at a position within its priority. Also adds the queue to the
-- limit's blocked queues. Does not block the subqueue in the index.
function wait_lists.add(limit_id, queue, priority, subqueue, position)
  call('ZADD', keys.wait_list(queue, limit_id), priority * PRIORITY_SCALE + position, ids.waiter(priority, subqueue))
  call('SADD', keys.blocked_queues(limit_id), queue)
end

-- Return a throttled subqueue's virtual finish time on the wait list of its task limit, or nil if none is stored.
local function get_position(queue, priority, subqueue)
  local position = tonumber(call('HGET', keys.state(queue), position_field(priority, subqueue)))
  if position and position > 1.5 * PERIOD then
    -- rebase_time() misses a subqueue that is unblocked. A time below PERIOD was not rebased: its hash has expired.
    local _, limit_id = ids.parse_subqueue(subqueue)
    local virtual_time = get_time(limit_id, priority)
    if virtual_time >= PERIOD then
      return position - PERIOD * math.floor((position - virtual_time) / PERIOD + 0.5)
    end
  end
  return position
end

-- Store a throttled subqueue's position, and put it there on its task limit's wait list.
local function set_position(limit_id, queue, priority, subqueue, position)
  call('HSET', keys.state(queue), position_field(priority, subqueue), position)
  wait_lists.add(limit_id, queue, priority, subqueue, position)
end

-- If a task limit's virtual time in a priority has reached two periods, set it back, together with all its waiters.
-- Otherwise they would in the end sort behind those of the next priority.
local function rebase_time(limit_id, priority, virtual_time)
  if virtual_time < 2 * PERIOD then
    return
  end
  local shift = virtual_time - virtual_time % PERIOD - PERIOD
  set_field(limit_id, 'time:' .. priority, virtual_time - shift)
  for _, queue in ipairs(call('SMEMBERS', keys.blocked_queues(limit_id))) do
    local scores = call('ZRANGE', keys.wait_list(queue, limit_id), '0', '-1', 'WITHSCORES')
    for i = 1, #scores, 2 do
      local own_priority, subqueue = ids.parse_waiter(scores[i])
      if tonumber(own_priority) == tonumber(priority) then
        local position = scores[i + 1] - priority * PRIORITY_SCALE
        set_position(limit_id, queue, priority, subqueue, math.max(0, position - shift))
      end
    end
  end
end

-- Put a throttled subqueue on its task limit's wait list, one stride after the list's virtual time, or after its
-- tenant's latest position. A tenant that was passed over, or has been refunded, may make up some turns.
function wait_lists.join(queue, priority, subqueue)
  local tenant, limit_id = ids.parse_subqueue(subqueue)
  local virtual_time = get_time(limit_id, priority)
  local field = latest_field(priority, tenant)
  local latest_queue, refund = unpack(call('HMGET', keys.limit(limit_id), field, 'refund'))
  -- The fraction breaks ties in order of arrival, and a subqueue keeps it from one job to the next.
  local previous = get_position(queue, priority, subqueue)
  local tie_breaker = (previous or math.min(call('ZCARD', keys.wait_list(queue, limit_id)), 7) / 8) % 1
  if latest_queue ~= queue then
    previous = latest_queue and get_position(latest_queue, priority, subqueue) or previous
    set_field(limit_id, field, queue)
  end
  local step = get_step(queue, priority, tenant, limit_id)
  local lag = virtual_time - math.floor(previous or virtual_time)
  local steps = lag > 0 and constants.CATCH_UP_TURNS * math.max(1, running.count(limit_id), tonumber(refund) or 0) or 0
  set_position(limit_id, queue, priority, subqueue, virtual_time - math.min(lag, steps * step) + step + tie_breaker)
end

-- Put a throttled subqueue back at its position, as when others have used up its task limit before its turn came.
function wait_lists.put_back(queue, priority, subqueue)
  local _, limit_id = ids.parse_subqueue(subqueue)
  wait_lists.add(limit_id, queue, priority, subqueue, get_position(queue, priority, subqueue) or 0)
end

-- Advance the virtual time of a task limit's wait list to the position of the throttled subqueue just served, if that
-- is later.
function wait_lists.advance_time(queue, priority, subqueue)
  local _, limit_id = ids.parse_subqueue(subqueue)
  local position = math.floor(get_position(queue, priority, subqueue) or 0)
  if position > get_time(limit_id, priority) then
    set_field(limit_id, 'time:' .. priority, position)
    rebase_time(limit_id, priority, position)
  end
end

-- Advance a task limit's virtual time for a job that has not waited. A waiter may be off the list for the moment.
function wait_lists.count_start(limit_id, priority)
  rebase_time(limit_id, priority, call('HINCRBY', keys.limit(limit_id), 'time:' .. priority, DEFAULT_STEP))
end

-- Move the latest position of a throttled subqueue's tenant back by the virtual time of some jobs, or forward if that
-- is negative. Does nothing if the tenant has no position.
function wait_lists.shift(queue, priority, subqueue, jobs)
  local tenant, limit_id = ids.parse_subqueue(subqueue)
  queue = call('HGET', keys.limit(limit_id), latest_field(priority, tenant)) or queue
  local position = get_position(queue, priority, subqueue)
  if position then
    position = position + math.ceil(jobs * get_step(queue, priority, tenant, limit_id))
    call('HSET', keys.state(queue), position_field(priority, subqueue), position)
    local key = keys.wait_list(queue, limit_id)
    call('ZADD', key, 'XX', priority * PRIORITY_SCALE + position, ids.waiter(priority, subqueue))
  end
end

-- Return as how many jobs a cost counts on a wait list. `state` is that of its limit.
function wait_lists.to_jobs(state, cost)
  return state.interval_ms > 0 and math.min(MAX_STEPS, cost * state.interval_ms / STEP_MS) or 1
end

-- Return whether waiters behind a throttled subqueue have had its task limit, while its tenant holds none of that.
function wait_lists.is_lagging(queue, priority, subqueue)
  local tenant, limit_id = ids.parse_subqueue(subqueue)
  return (get_position(queue, priority, subqueue) or 0) < get_time(limit_id, priority)
    and running.count_tenant(limit_id, tenant) == 0
end

-- Make a throttled subqueue the first of its priority on its task limit's wait list, if it is listed.
function wait_lists.move_to_front(queue, priority, subqueue)
  local _, limit_id = ids.parse_subqueue(subqueue)
  local key = keys.wait_list(queue, limit_id)
  if call('ZSCORE', key, ids.waiter(priority, subqueue)) then
    local lowest = (priority - 0.5) * PRIORITY_SCALE -- Refunds can make a position negative.
    local first, score = unpack(call('ZRANGEBYSCORE', key, lowest, '+inf', 'WITHSCORES', 'LIMIT', 0, 1))
    if first ~= ids.waiter(priority, subqueue) then
      set_position(limit_id, queue, priority, subqueue, score - priority * PRIORITY_SCALE - 1)
    end
  end
end

-- If a limit's wait list in a queue is empty, remove the queue from the limit's blocked queues, and delete the timer.
-- Returns whether it is empty.
local function prune(limit_id, queue)
  local is_empty = call('EXISTS', keys.wait_list(queue, limit_id)) == 0
  if is_empty then
    call('SREM', keys.blocked_queues(limit_id), queue)
    call('ZREM', keys.timers(queue), limit_id)
  end
  return is_empty
end

-- Remove a subqueue from a limit's wait list without unblocking it. If it was the last waiter, prune() the queue.
function wait_lists.remove(limit_id, queue, priority, subqueue)
  if call('ZREM', keys.wait_list(queue, limit_id), ids.waiter(priority, subqueue)) == 1 then
    prune(limit_id, queue)
  end
end

-- Delete the stored position of a throttled subqueue, and any permit kept for it. The subqueue must be empty.
function wait_lists.forget_position(queue, priority, subqueue)
  local tenant, limit_id = ids.parse_subqueue(subqueue)
  for _, field in ipairs({ latest_field(priority, tenant), 'kept_for' }) do
    if call('HGET', keys.limit(limit_id), field) == queue then
      call('HDEL', keys.limit(limit_id), field)
    end
  end
  call('HDEL', keys.state(queue), position_field(priority, subqueue))
  lagging.clear(queue, priority, subqueue)
end

-- Return whether a limit is shared by slots. A mere rate is not, and costs go first.
local function is_by_load(limit_id, state)
  return state.concurrency and not state.has_costs and ids.parse_limit(limit_id) == 'task'
end

-- Return the index of the first waiter whose tenant is not passed over, judged by its running jobs of a limit. Only the
-- highest priority is searched. `queue_names` has the queue of each waiter, or a single one for all.
local function select_by_load(limit_id, waiters, queue_names)
  local best = 1
  local waiter_loads = {}
  local level = math.huge
  for i, waiter in ipairs(waiters) do
    local priority, subqueue = ids.parse_waiter(waiter)
    if #waiters == 1 or priority ~= ids.parse_waiter(waiters[1]) then
      break
    end
    local tenant = ids.parse_subqueue(subqueue)
    local queue = queue_names[i] or queue_names[1]
    local count = running.count_tenant(limit_id, tenant)
    local weight = turns.get_weight(queue, priority, tenant)
    waiter_loads[i] = count / weight
    level = math.min(level, (count + 1) / weight)
    while best < i and loads.is_passed_over(waiter_loads[best], level) do
      best = best + 1
    end
    if waiter_loads[best] == 0 then
      break
    end
  end
  return best
end

-- Return the member of a limit's wait list in a queue that goes next, or nil.
local function get_next(limit_id, queue, state)
  local last = is_by_load(limit_id, state) and MAX_COMPARED - 1 or '0'
  local waiters = call('ZRANGE', keys.wait_list(queue, limit_id), '0', last)
  return waiters[select_by_load(limit_id, waiters, { queue })]
end

-- Take the next subqueue off a limit's wait list, and make its tenant eligible. A throttled subqueue joins its tenant's
-- unblocked set, and is served in the tenant's turn. Returns false if the wait list was empty. The limit's `state` must
-- have capacity. Calls prune(), and sets the limit's timer if waiters remain.
function wait_lists.unblock_next(limit_id, queue, state)
  local key = keys.wait_list(queue, limit_id)
  local waiter = get_next(limit_id, queue, state)
  if waiter then
    call('ZREM', key, waiter)
  end
  if not prune(limit_id, queue) then
    queues.set_timer(queue, limit_id, clock.now_ms + UNBLOCK_DELAY_MS)
  end
  if not waiter then
    return false
  end
  local priority, subqueue = ids.parse_waiter(waiter)
  local tenant, throttled_by = ids.parse_subqueue(subqueue)
  if throttled_by then
    call('ZADD', keys.unblocked(queue, priority, tenant), 'NX', clock.now_us, subqueue)
    -- A tenant that fills its share with other jobs would be passed over whenever the limit has capacity.
    if wait_lists.is_lagging(queue, priority, subqueue) then
      lagging.mark(queue, priority, subqueue)
    end
  end
  wait_lists.unblock_tenant(queue, priority, tenant)
  return true
end

-- Return the queue whose next waiter goes first, as if all were on one list, or nil if none of them has a tenant.
local function select_queue(limit_id, state, blocked_queues)
  local waiters = {}
  local queue_names = {}
  local scores = {}
  local has_tenants = false
  for _, queue in ipairs(blocked_queues) do
    local waiter = get_next(limit_id, queue, state)
    local i = #waiters + 1
    if waiter then
      scores[queue] = tonumber(call('ZSCORE', keys.wait_list(queue, limit_id), waiter))
      while i > 1 and scores[queue] < scores[queue_names[i - 1]] do
        waiters[i] = waiters[i - 1]
        queue_names[i] = queue_names[i - 1]
        i = i - 1
      end
      waiters[i] = waiter
      queue_names[i] = queue
      has_tenants = has_tenants or ids.parse_subqueue(select(2, ids.parse_waiter(waiter))) ~= ids.NO_TENANT
    end
  end
  local best = has_tenants and is_by_load(limit_id, state) and select_by_load(limit_id, waiters, queue_names)
  return has_tenants and queue_names[best or 1]
end

-- Give the first waiter of a task limit a head start: the others stay blocked until a fetch has reached it. Otherwise
-- the strategy would decide between the waiters of several queues, and fair share between a small and a large cost.
-- The head start is brief. It lasts while a rate can save up its units, or while a free slot is about to fetch.
-- Returns when it ends, or nil if there is none. If it begins now, also returns the waiter's queue.
function wait_lists.give_head_start(limit_id, state, blocked_queues)
  local now = clock.now_ms
  local queue = nil
  local is_contested = #blocked_queues > 1 or state.has_costs
  if not state.head_start and is_contested and state.has_rule and ids.parse_limit(limit_id) == 'task' then
    queue = select_queue(limit_id, state, blocked_queues)
  end
  if not (queue or state.head_start) then
    return nil
  end
  local has_slot = queue and state.saturated == false and require('workers').has_free_slot(queue)
  local spare_ms = math.min(MAX_HEAD_START_MS, UNBLOCK_DELAY_MS + state.interval_ms * (state.burst - 1))
  local until_ms = math.max(state.available_at + spare_ms, has_slot and now + UNBLOCK_DELAY_MS or state.head_start or 0)
  until_ms = math.floor(math.min(until_ms, now + MAX_HEAD_START_MS)) -- The clock may have been set back.
  call('HSET', keys.limit(limit_id), 'head_start', until_ms)
  return until_ms > now and until_ms or nil, queue
end

-- End a task limit's head start, because a fetch has reached one of its waiters.
function wait_lists.end_head_start(limit_id)
  call('HDEL', keys.limit(limit_id), 'head_start')
end

-- Make a tenant eligible, unless it already is. If its own limit has no capacity, the next fetch blocks it again. A
-- blocked tenant leaves that limit's wait list. Always marks the queue as activated.
function wait_lists.unblock_tenant(queue, priority, tenant)
  local score = tenants.get_score(queue, priority, tenant)
  if score == tenants.BLOCKED then
    wait_lists.remove(ids.tenant_limit(queue, tenant), queue, priority, tenant)
    wait_lists.remove(ids.overall_limit(tenant), queue, priority, tenant)
  end
  if not score or score == tenants.BLOCKED then
    fair_share.activate(queue, priority, tenant, not score)
  end
  fair_share.mark_activated(queue)
end

return wait_lists
