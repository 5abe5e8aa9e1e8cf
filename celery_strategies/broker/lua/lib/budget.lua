-- Bound the message bytes that one script call copies, because Redis serves no other client during the call.
local budget = {}

local remaining_bytes = 1000000

-- Count a message against the budget.
function budget.spend(message)
  remaining_bytes = remaining_bytes - #message
end

-- Return whether the call may handle another message. The first message is always allowed.
function budget.has_remaining()
  return remaining_bytes > 0
end

return budget
