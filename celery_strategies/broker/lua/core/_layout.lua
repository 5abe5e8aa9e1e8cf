-- The version of the data layout. Version 1 did not store one.
local call = require('commands').call
local clock = require('clock')
local keys = require('keys')

local layout = {}

-- Return an error reply if the `stored` version, which is false if there is none, is one that this code does not know.
function layout.refuse_unknown(stored)
  if stored and (tonumber(stored) or math.huge) > constants.LAYOUT_VERSION then
    return redis.error_reply('LAYOUT ' .. (constants.LAYOUT_ERROR):format(stored, constants.LAYOUT_VERSION))
  end
end

-- Store this code's version in place of an older one.
function layout.upgrade(worker_id)
  if tonumber(call('GET', keys.layout)) == constants.LAYOUT_VERSION then
    return
  end
  call('SET', keys.layout, constants.LAYOUT_VERSION)
  if call('ZCARD', keys.workers) > (call('ZSCORE', keys.workers, worker_id) and 1 or 0) then
    -- Workers of version 1 would take the running jobs of newer ones for leftovers, and remove them from their limits.
    -- They skip that check while this key exists.
    call('SET', keys.pruned_v1, 1, 'PX', 7 * clock.DAY_MS)
  end
end

return layout
