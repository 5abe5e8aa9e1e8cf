-- Tell a client that looks for some jobs about the moves that could hide them from it. See operations/lookup.py.
--
-- While the key `lookups` exists, some client is looking, and has created a key for each task id. Both expire, so a
-- client need not clean up, and any number can look for the same id.
local call = require('commands').call
local clock = require('clock')
local keys = require('keys')

local lookups = {}

-- Record that a job has left its list.
function lookups.note_move(message)
  if this_call.is_anyone_looking == nil then
    this_call.is_anyone_looking = call('EXISTS', keys.lookups) == 1
  end
  local task_id = this_call.is_anyone_looking and require('messages').read_id(message)
  if task_id then
    call('SET', keys.lookup(task_id), clock.now_us, 'XX', 'KEEPTTL')
  end
end

-- Record that an operator is moving jobs, which can be in any direction. The clients then look again.
function lookups.note_edit()
  call('SET', keys.lookups, clock.now_us, 'XX', 'KEEPTTL')
end

return lookups
