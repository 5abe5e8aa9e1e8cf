-- Read a range of one of Kombu's lists, without the large bodies.
-- KEYS: the list, and then the key `nothing`
-- ARGV: prefix, the first and the last index, as for LRANGE
-- Returns: the messages
-- Safe to repeat: it changes nothing.
local messages = require('messages')

local found = redis.call('LRANGE', KEYS[1], ARGV[2], ARGV[3])
for i, message in ipairs(found) do
  found[i] = messages.omit_body(message)
end
return found
