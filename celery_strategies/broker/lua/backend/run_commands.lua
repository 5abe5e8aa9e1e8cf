-- Run some commands, as a transaction would. This script is not bundled with lib/.
-- KEYS: any key on the server of the commands
-- ARGV: for each command, the number of its words, and then those
-- Returns: the replies
-- Safe to repeat: if the commands are.
local replies, position = {}, 1
while position <= #ARGV do
  local last = position + ARGV[position]
  replies[#replies + 1] = redis.call(unpack(ARGV, position + 1, last))
  position = last + 1
end
return replies
