-- Take a job from one of a slot's queues. A queue is identified by its *position* in the rank order, from 1.
--
-- `fetch` is a table that describes one call of fetch.lua:
--   worker_id, slot, across_queues, preferred_queue, woken_for   as in the script's arguments
--   previous                     the reservation that the call has acked, or nil
--   standby                      on which queues the worker is a standby, or nil; see _registration.lua
--   last_position, stored_turns  the fields `round_robin` and `turns` of the worker's hash; see _strategies.lua
--   names, priorities, options   by position. The options are JSON, or false for a plain queue.
--   met_empty                    true once a queue has turned out to have no job for this call
--   first_key                    the lists of position i are KEYS[first_key[i]] to KEYS[first_key[i + 1] - 1]
local reservations = require('reservations')

local selection = {}

-- Queues are checked for jobs in groups of this size, because most of them are usually empty.
local GROUP_SIZE = 16

-- Add the queues to `fetch`. Their names and priorities alternate in ARGV, from the index `first`.
function selection.read_queues(fetch, first)
  local names = {}
  local priorities = {}
  local first_key = { 1 }
  for i = first, #ARGV, 2 do
    local position = #names + 1
    names[position] = ARGV[i]
    priorities[position] = ARGV[i + 1]
    first_key[position + 1] = first_key[position] + #ARGV[i + 1]
  end
  fetch.names = names
  fetch.priorities = priorities
  fetch.first_key = first_key
  fetch.options = #names > 0 and call('HMGET', keys.queues, unpack(names)) or {}
  -- While all queues that a slot tries have jobs, looking for empty ones would only cost time.
  fetch.expects_empty = not fetch.previous or fetch.previous.met_empty or #names > GROUP_SIZE
end

-- Return whether to skip a queue because a worker of higher consumer priority consumes it. Once in each poll interval,
-- a fetch polls such queues anyway. Sets `fetch.is_standby_poll` when that poll is due.
local function is_standing_by(fetch, queue)
  if not fetch.standby or not fetch.standby.queues[queue] then
    return false
  end
  fetch.is_standby_poll = fetch.is_standby_poll
    or clock.now_ms >= tonumber(call('HGET', keys.worker(fetch.worker_id), 'next_poll') or 0)
  return not fetch.is_standby_poll
end

-- Return whether the queue at a position probably has a job, so that a check would be wasted.
local function is_promising(fetch, position)
  local queue = fetch.names[position]
  return #fetch.names == 1 or queue == fetch.woken_for or fetch.previous and queue == fetch.previous.queue
end

-- Return whether the queue at a position is checked with its group. One of a few plain queues is cheap to check alone.
local function is_grouped(fetch, position)
  return (fetch.options[position] or #fetch.names > GROUP_SIZE) and not is_promising(fetch, position)
end

-- Return how many of Kombu's lists, and indexes of subqueues, exist in the grouped queues between two positions.
local function count_keys(fetch, first, last)
  local names = {}
  for position = first, last do
    local digits = is_grouped(fetch, position) and fetch.priorities[position] or ''
    for i = 1, #digits do
      names[#names + 1] = KEYS[fetch.first_key[position] + i - 1]
      names[#names + 1] = fetch.options[position] and keys.subqueues(fetch.names[position], digits:sub(i, i)) or nil
    end
  end
  return redis.call('EXISTS', unpack(names))
end

-- Return count_keys() for one queue. One command counts the keys of its whole group. Single queues are then checked
-- only until all of those are accounted for.
local function count_keys_in_group(fetch, position)
  fetch.key_counts = fetch.key_counts or { by_queue = {}, left_in_group = {} }
  local counts = fetch.key_counts
  if not counts.by_queue[position] then
    local first = position - (position - 1) % GROUP_SIZE
    local left = counts.left_in_group[first] or count_keys(fetch, first, math.min(first + GROUP_SIZE - 1, #fetch.names))
    counts.by_queue[position] = left > 0 and count_keys(fetch, position, position) or 0
    counts.left_in_group[first] = left - counts.by_queue[position]
  end
  return counts.by_queue[position]
end

-- Return whether the queue at a position is known to have no queued job. This asks for the keys that hold the jobs, and
-- not for a counter, which could be wrong.
function selection.is_known_empty(fetch, position)
  if not (fetch.expects_empty or fetch.met_empty) or is_promising(fetch, position) then
    return false
  end
  local count = is_grouped(fetch, position) and count_keys_in_group(fetch, position)
    or redis.call('EXISTS', unpack(KEYS, fetch.first_key[position], fetch.first_key[position + 1] - 1))
  fetch.met_empty = fetch.met_empty or count == 0 or nil
  return count == 0
end

-- Pop the next job of the queue at a position, highest priority first. Only the priorities with the indexes `first` to
-- `last` are tried. Returns a partial reservation and the job's record, or for a job from Kombu's list nil and its
-- message. Returns nil if no such job may run.
local function pop_queue(fetch, position, first, last)
  local queue = fetch.names[position]
  if is_standing_by(fetch, queue) or selection.is_known_empty(fetch, position) then
    return nil
  end
  local digits = fetch.priorities[position]
  local offset = fetch.first_key[position] - 1
  if fetch.options[position] then
    local lists = { unpack(KEYS, offset + first, offset + last) }
    local options = commands.decode(fetch.options[position], keys.queues) -- A heartbeat rewrites invalid options.
    if not options then
      return nil
    end
    local tag = reservations.build_tag(fetch.worker_id, fetch.slot)
    return require('dequeue').pop(fetch.worker_id, tag, queue, digits:sub(first, last), lists, options)
  end
  for i = first, last do
    local message = commands.call_list('RPOP', KEYS[offset + i])
    if message then
      return { priority = digits:sub(i, i) }, nil, message
    end
  end
end

-- Like selection.pop(), but try each priority in all queues before the next one, as Kombu's BRPOP does.
local function pop_by_priority(fetch, order)
  local candidates = {}
  for _, position in ipairs(order) do
    candidates[#candidates + 1] = not selection.is_known_empty(fetch, position) and position or nil
  end
  for priority in (constants.PRIORITY_DIGITS):gmatch('%d') do
    for _, position in ipairs(candidates) do
      local index = fetch.priorities[position]:find(priority, 1, true)
      local subqueues = index and keys.subqueues(fetch.names[position], priority)
      if index and redis.call('EXISTS', KEYS[fetch.first_key[position] + index - 1], subqueues) > 0 then
        local reservation, job, message = pop_queue(fetch, position, index, index)
        if reservation then
          return position, reservation, job, message
        elseif this_call.has_given_up then
          return nil -- The workers are woken. No lower priority may overtake the tenants that were not reached.
        end
      end
    end
  end
end

-- Pop a job from the first queue that has one which may run: the preferred queue, and then the positions in `order`.
-- Returns the queue's position and what pop_queue() does.
function selection.pop(fetch, order)
  for position, queue in ipairs(fetch.names) do
    if queue == fetch.preferred_queue then
      order = { position, unpack(order) }
    end
  end
  if fetch.across_queues then
    return pop_by_priority(fetch, order)
  end
  for _, position in ipairs(order) do
    local reservation, job, message = pop_queue(fetch, position, 1, #fetch.priorities[position])
    if reservation then
      return position, reservation, job, message
    end
    fetch.met_empty = true
  end
end

-- Return whether the queue at a position has a message in Kombu's lists, or an eligible tenant.
local function has_jobs(fetch, position)
  if redis.call('EXISTS', unpack(KEYS, fetch.first_key[position], fetch.first_key[position + 1] - 1)) > 0 then
    return true
  end
  local queue = fetch.names[position]
  local digits = fetch.priorities[position]
  local has_subqueues = fetch.options[position] and require('queues').has_subqueues(queue, digits)
  return has_subqueues and require('fair_share').has_eligible(queue, digits)
end

-- Set the marker of the queue at a position, for the next idle worker. After an empty fetch, any jobs that are left may
-- not start, and a marker for them would wake one worker after another. Whatever lets them start sets the marker.
function selection.pass_marker(fetch, position, has_fetched)
  local queue = fetch.names[position]
  if call('ZSCORE', keys.marker(queue), models.Marker.JOB) then
    return -- As in every fetch while all workers are busy.
  elseif not has_jobs(fetch, position) then
    require('queues').set_marker(queue, models.Marker.WATCH)
  elseif has_fetched then
    require('queues').set_marker(queue, models.Marker.JOB)
  end
end

return selection
