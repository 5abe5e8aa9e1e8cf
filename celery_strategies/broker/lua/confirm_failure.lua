-- Record that a dead letter has taken Celery's failure path.
-- ARGV: prefix, queue, entry id, delete the letter (1 if the job turned out to have succeeded)
-- Returns: nil
-- Safe to repeat: the call only deletes.
local call = require('commands').call
local keys = require('keys')

local queue, entry_id = ARGV[2], ARGV[3]
call('ZREM', keys.unreported(queue), entry_id)
call('DEL', keys.report_attempts(queue, entry_id))
if ARGV[4] == '1' then
  call('XDEL', keys.dead(queue), entry_id)
end
