-- The turns of least_busy, and those of round_robin when priorities count across queues. As in Kombu, the queue that
-- has had a job goes to the end, and the others keep their order.
--
-- Continuing after the previous job's queue would starve some. With the queues a, b and c, a stream of urgent jobs in c
-- would give every other turn to a, and none to b.
--
-- The field `turns` of the worker's hash has the order, as positions in the rank order: for example, '2 3 1'.
local queue_turns = {}

-- Return the positions from 1 to `count` in the order of their turns. A queue that is new to the worker goes first.
function queue_turns.get_order(encoded, count)
  local order = {}
  local is_stored = {}
  for digits in (encoded or ''):gmatch('%d+') do
    local position = tonumber(digits)
    if position >= 1 and position <= count then
      order[#order + 1] = position
      is_stored[position] = true
    end
  end
  for position = count, 1, -1 do
    if not is_stored[position] then
      table.insert(order, 1, position)
    end
  end
  return order
end

-- Return a result of get_order() as it is stored, with the position `served` moved to its end.
function queue_turns.encode(order, served)
  local others = {}
  for _, position in ipairs(order) do
    if position ~= served then
      others[#others + 1] = position
    end
  end
  return table.concat(others, ' ') .. ' ' .. served
end

return queue_turns
