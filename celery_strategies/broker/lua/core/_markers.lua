-- The markers for which idle workers wait. sidecar/waker.py has the rules.
local keys = require('keys')

local markers = {}

-- Give a marker (Marker in `models`) to the idle worker of a queue that has waited longest, or else to the next one
-- that becomes idle. A marker is only a hint, so a failure must not abort the script.
function markers.set(queue, marker)
  redis.pcall('ZADD', keys.marker(queue), '0', marker)
end

return markers
