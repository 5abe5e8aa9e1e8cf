-- The strategies, which decide in what order a fetch tries a worker's queues. strategies.py has their twins.
--
-- A queue is identified by its position in the rank order, from 1 to `count`. A strategy returns positions, and takes
--   count       the number of queues
--   previous    the position of the queue of the worker's previous job, or 0
--   get_length  a function that returns the length of the queue at a position, or nil if it is certainly empty
--   turns       the positions in the order of _turns.lua, for the strategies that have them
--   count_busy  a function of `turns` that returns by position how busy each queue is, or nil as above
local strategies = {}

-- Return all positions, beginning after `offset`. For example, rotate(3, 1) is {2, 3, 1}.
local function rotate(count, offset)
  local order = {}
  for i = 1, count do
    order[i] = (offset + i - 1) % count + 1
  end
  return order
end

-- Return those of some positions that have a value, sorted by `sign` times that. The earlier one wins a tie.
local function sort_by(positions, get_value, sign)
  local order, sort_keys, ranks = {}, {}, {}
  for rank, position in ipairs(positions) do
    local value = get_value(position)
    if value then
      order[#order + 1], sort_keys[position], ranks[position] = position, sign * value, rank
    end
  end
  table.sort(order, function(a, b)
    return sort_keys[a] < sort_keys[b] or sort_keys[a] == sort_keys[b] and ranks[a] < ranks[b]
  end)
  return order
end

-- Try the queue with the lowest rank first.
function strategies.priority(count)
  return rotate(count, 0)
end

-- Give each queue a turn.
function strategies.round_robin(count, previous, _, turns)
  return turns or rotate(count, previous)
end

-- Try the queue with the fewest running jobs first. Equals take turns.
function strategies.least_busy(_, _, _, turns, count_busy)
  local counts = count_busy(turns)
  return sort_by(turns, function(position)
    return counts[position]
  end, 1)
end

-- Try the longest queue first.
function strategies.max_len(count, _, get_length)
  return sort_by(rotate(count, 0), get_length, -1)
end

-- Try the shortest queue first.
function strategies.min_len(count, _, get_length)
  return sort_by(rotate(count, 0), get_length, 1)
end

return strategies
