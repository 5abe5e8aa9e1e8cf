-- Run a write that Redis would refuse outside a script, because it is full.
-- ARGV: prefix, command, key (with the prefix), the command's other arguments
-- Returns: the command's reply
-- Safe to repeat: if the command is.
return redis.call(unpack(ARGV, 2))
