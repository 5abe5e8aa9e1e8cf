-- Read a batch of a queue's failed jobs, and return only those that contain a text.
-- ARGV: prefix, queue, XRANGE or XREVRANGE, start, end, text (optional)
-- Returns: {id of the last entry read, the entries that match}, or nil if the range is empty
-- Safe to repeat: it changes nothing.
local budget = require('budget')
local call = require('commands').call
local keys = require('keys')

local queue, command, start, finish, text = unpack(ARGV, 2, 6)
local BATCH_SIZE = 100

local matches, last = {}, nil
for _ = 1, BATCH_SIZE do
  local entry = call(command, keys.dead(queue), last and '(' .. last or start, finish, 'COUNT', 1)[1]
  if not entry or not budget.has_remaining() then
    break
  end
  local fields = table.concat(entry[2])
  budget.spend(fields)
  last, matches[#matches + 1] = entry[1], fields:find(text, 1, true) and entry or nil
end
return last and { last, matches }
