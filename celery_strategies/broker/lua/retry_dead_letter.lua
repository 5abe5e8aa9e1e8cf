-- Move a dead letter to the back of its queue, and reset its crash count.
-- ARGV: prefix, queue, stream entry id
-- Returns: 1, or 0 if there is no such dead letter
-- Safe to repeat: the second call finds no entry.
local dead_letters = require('dead_letters')
local keys = require('keys')

local queue, entry_id = ARGV[2], ARGV[3]
local entry = redis.call('XRANGE', keys.dead(queue), entry_id, entry_id)[1]
if not entry then
  return 0
end
local fields = {}
for i = 1, #entry[2], 2 do
  fields[entry[2][i]] = entry[2][i + 1]
end
redis.call('LPUSH', keys.kombu_list(queue, fields.priority), fields.message)
redis.call('XDEL', keys.dead(queue), entry_id)
dead_letters.reset_crashes(fields.message)
return 1
