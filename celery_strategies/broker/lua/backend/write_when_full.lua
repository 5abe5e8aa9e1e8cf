-- Run a write that Redis would refuse because it is full. This script is not bundled with lib/.
-- KEYS: the key to write, and a key that never exists
-- ARGV: the command, then its arguments after the key
-- Returns: the command's reply
-- Safe to repeat: if the command is.
redis.call('DEL', KEYS[2]) -- See _prelude.lua.
return redis.call(ARGV[1], KEYS[1], unpack(ARGV, 2))
