-- Drop a batch of the finished jobs that exceed a queue's retention.
-- ARGV: prefix, queue
-- Returns: 1 if the queue is within the retention, else nil
-- Safe to repeat: each call drops the next batch.
return require('finished').trim(ARGV[2])
