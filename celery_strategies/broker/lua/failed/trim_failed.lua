-- Drop a batch of the failed jobs that exceed a queue's retention.
-- ARGV: prefix, queue
-- Returns: 1 if the queue is within the retention, else nil
-- Safe to repeat: each call drops the next batch.
local dead_letters = require('dead_letters')

return dead_letters.trim(ARGV[2])
