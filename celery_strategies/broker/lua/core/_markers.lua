-- The markers for which idle workers wait. sidecar/waker.py has the rules.
local call = require('commands').call
local keys = require('keys')

local markers = {}

-- Give a marker (Marker in `models`) to the idle worker of a queue that has waited longest, or else to the next one
-- that becomes idle.
function markers.set(queue, marker)
  call('ZADD', keys.marker(queue), '0', marker)
end

return markers
