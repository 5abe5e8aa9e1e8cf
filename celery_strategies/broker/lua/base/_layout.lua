-- The version of the data layout.
local layout = {}

-- Return an error reply if the `stored` version, which is false if there is none, is one that this code does not know.
function layout.refuse_unknown(stored)
  if stored and (tonumber(stored) or math.huge) > constants.LAYOUT_VERSION then
    return redis.error_reply('LAYOUT ' .. (constants.LAYOUT_ERROR):format(stored, constants.LAYOUT_VERSION))
  end
end

return layout
