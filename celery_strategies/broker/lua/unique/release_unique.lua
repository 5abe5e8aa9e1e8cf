-- Free the key of a message that a stock worker has received.
-- ARGV: prefix, trailer
-- Returns: nil
-- Safe to repeat: only the message that holds the key frees it.
local unique = require('unique')

local key = unique.find(ARGV[2])
if key then
  unique.hand_over(key)
end
unique.on_deleted(ARGV[2]) -- No slot will report the end of this job.
