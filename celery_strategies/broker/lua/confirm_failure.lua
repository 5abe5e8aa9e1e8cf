-- Record that a dead letter has taken Celery's failure path.
-- ARGV: prefix, queue, entry id, delete the letter (1 if the job turned out to have succeeded, or must not be kept)
-- Returns: nil
-- Safe to repeat: the second call changes nothing.
local call = require('commands').call
local dead_letters = require('dead_letters')
local keys = require('keys')

local queue, entry_id = ARGV[2], ARGV[3]
call('ZREM', keys.unreported(queue), entry_id)
call('DEL', keys.report_attempts(queue, entry_id))
if ARGV[4] == '1' then
  dead_letters.remove(queue, entry_id)
  return
end
local letter = dead_letters.get(queue, entry_id)
if letter then
  dead_letters.make_evictable(queue, entry_id, letter)
end
