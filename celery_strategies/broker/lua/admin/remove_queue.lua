-- Remove the keys of a deleted queue, unless it is still in use. See _deleted_queues.lua.
-- ARGV: prefix, queue
-- Returns: 1, or 0 if there is more to do
-- Safe to repeat: call it until it returns 1.
local deleted_queues = require('deleted_queues')

local queue = ARGV[2]
if not call('ZSCORE', keys.deleted_queues, queue) then
  return 1
end
return deleted_queues.remove_if_unused(queue) and 1 or 0
