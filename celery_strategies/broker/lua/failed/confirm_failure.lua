-- Record that a dead letter has taken Celery's failure path.
-- ARGV: prefix, queue, entry id, what becomes of the letter (Disposal in `models`)
-- Returns: nil
-- Safe to repeat: the second call changes nothing.
local call = require('commands').call
local dead_letters = require('dead_letters')
local keys = require('keys')

local queue, entry_id = ARGV[2], ARGV[3]
call('ZREM', keys.unreported(queue), entry_id)
call('DEL', keys.report_attempts(queue, entry_id))
if ARGV[4] == models.Disposal.DELETE then
  dead_letters.remove(queue, entry_id)
  return
elseif ARGV[4] == models.Disposal.DELETE_ARGUMENTS then
  dead_letters.remove_arguments(queue, entry_id)
  return
end
local letter = dead_letters.get(queue, entry_id)
if letter then
  dead_letters.on_reported(queue, entry_id, letter)
end
