-- Bound the message bytes that one script call copies, because Redis serves no other client during the call.
local budget = {}

local MAX_BYTES = 1000000

-- Count a message against the budget.
function budget.spend(message)
  this_call.copied_bytes = (this_call.copied_bytes or 0) + #message
end

-- Return whether the call may handle another message. The first message is always allowed.
function budget.has_remaining()
  return (this_call.copied_bytes or 0) < MAX_BYTES
end

return budget
