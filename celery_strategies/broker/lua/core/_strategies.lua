-- The strategies, which decide in what order a fetch tries a worker's queues. strategies.py has their twins.
--
-- A queue is identified by its position in the rank order, from 1 to `count`. A strategy returns positions, and takes
--   count       the number of queues
--   previous    the position of the queue of the worker's previous job, or 0
--   get_length  a function that returns the length of the queue at a position, or nil if it is certainly empty
local strategies = {}

-- Return all positions, beginning after `offset`. For example, rotate(3, 1) is {2, 3, 1}.
local function rotate(count, offset)
  local order = {}
  for i = 1, count do
    order[i] = (offset + i - 1) % count + 1
  end
  return order
end

-- Return the positions of the queues that may have jobs, by `sign` times their length. The lower rank wins a tie.
local function sort_by_length(count, get_length, sign)
  local order, sort_keys = {}, {}
  for position = 1, count do
    local length = get_length(position)
    if length then
      order[#order + 1], sort_keys[position] = position, sign * length
    end
  end
  table.sort(order, function(a, b)
    return sort_keys[a] < sort_keys[b] or sort_keys[a] == sort_keys[b] and a < b
  end)
  return order
end

-- Try the queue with the lowest rank first.
function strategies.priority(count)
  return rotate(count, 0)
end

-- Give each queue a turn.
function strategies.round_robin(count, previous)
  return rotate(count, previous)
end

-- Try the longest queue first.
function strategies.max_len(count, _, get_length)
  return sort_by_length(count, get_length, -1)
end

-- Try the shortest queue first.
function strategies.min_len(count, _, get_length)
  return sort_by_length(count, get_length, 1)
end

return strategies
