-- Free the key of a message that a stock worker has received.
-- ARGV: prefix, marker
-- Returns: nil
-- Safe to repeat: only the message that holds the key frees it.
local unique = require('unique')

unique.release(ARGV[2])
