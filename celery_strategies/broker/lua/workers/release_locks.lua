-- Release the single active consumer locks that a worker holds.
-- ARGV: prefix, worker id, queue, ...
-- Returns: the queues whose lock was released
-- Safe to repeat: only the owner can release a lock.
local locks = require('locks')

local worker_id = ARGV[2]
local released = {}
for i = 3, #ARGV do
  if locks.get_token(ARGV[i], worker_id) then
    locks.release(ARGV[i])
    released[#released + 1] = ARGV[i]
  end
end
return released
