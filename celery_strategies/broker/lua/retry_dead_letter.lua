-- Move a dead letter to the back of its queue, and reset its crash count.
-- ARGV: prefix, queue, stream entry id
-- Returns: 1, or 0 if there is no such dead letter
-- Safe to repeat: the second call finds no entry.
local call = require('commands').call
local dead_letters = require('dead_letters')
local keys = require('keys')
local limits = require('limits')
local subqueues = require('subqueues')

local queue, entry_id = ARGV[2], ARGV[3]
local letter = dead_letters.get(queue, entry_id)
if not letter then
  return 0
end
subqueues.push_to_kombu(queue, letter.priority, letter.message)
call('XDEL', keys.dead(queue), entry_id)
call('ZREM', keys.unreported(queue), entry_id)
dead_letters.reset_crashes(letter.message)
limits.finish()
return 1
