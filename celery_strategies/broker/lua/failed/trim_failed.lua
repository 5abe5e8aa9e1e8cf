-- Drop a batch of the failed jobs that exceed a queue's retention.
-- ARGV: prefix, queue
-- Returns: 1 if the queue is within the retention, else nil
-- Safe to repeat: each call drops the next batch.
local failed_jobs = require('failed_jobs')

return failed_jobs.trim(ARGV[2])
