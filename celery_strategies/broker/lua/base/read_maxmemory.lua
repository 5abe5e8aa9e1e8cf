-- Read the server's `maxmemory` as scripts see it. Some servers allow INFO only outside scripts.
-- ARGV: prefix
-- Returns: the bytes, 0 if there is no limit, or nil if the server does not tell
-- Safe to repeat: it changes nothing.
local _, maxmemory = require('memory').read()
return maxmemory or false
