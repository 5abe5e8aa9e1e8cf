-- Free the key of a message that a stock worker has received.
-- ARGV: prefix, claim
-- Returns: nil
-- Safe to repeat: only the message that holds the key frees it.
local unique = require('unique')

unique.release(ARGV[2])
unique.on_deleted({ unique = ARGV[2] }) -- No slot will report the end of this job.
