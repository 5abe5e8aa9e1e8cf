-- Set the markers of some queues, unless they have no consumer. A full Redis would refuse a plain ZADD.
-- ARGV: prefix, then for each queue: name, marker (Marker in `models`)
-- Returns: nil
-- Safe to repeat: a marker is only a hint.
local queues = require('queues')

for i = 2, #ARGV, 2 do
  if redis.call('EXISTS', keys.consumers(ARGV[i])) == 1 then
    queues.set_marker(ARGV[i], ARGV[i + 1])
  end
end
