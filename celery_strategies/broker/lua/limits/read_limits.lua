-- Read the rules in force of some limits, with their pauses and the state of their rates.
-- ARGV: prefix, the options of the limits' queue (JSON: QueueOptions), the rule to assume for a task limit that has
--   none stored (JSON: LimitRule; may be empty), limit id, ...
-- Returns: for each limit, JSON with the result of precedence.resolve(), and those of FIELDS that are set, as text
-- Safe to repeat: it changes nothing.
local precedence = require('precedence')

local FIELDS = { 'override', 'next_start', 'paused_until', 'backoff_until', 'total_cost' }

local options = cjson.decode(ARGV[2])
local reply = {}
for i = 4, #ARGV do
  local limit = precedence.read(ARGV[i], options, ARGV[3] ~= '' and cjson.decode(ARGV[3]))
  for position, value in ipairs(call('HMGET', keys.limit(ARGV[i]), unpack(FIELDS))) do
    limit[FIELDS[position]] = value or nil
  end
  table.insert(reply, cjson.encode(limit))
end
return reply
