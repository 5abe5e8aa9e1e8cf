-- Change how many failed jobs are kept. Call trim_failed.lua next for each queue.
-- ARGV: prefix, jobs, bytes (optional), age (seconds)
-- Returns: nil
-- Safe to repeat: the call only overwrites state.
call('HSET', keys.retention, 'max_jobs', ARGV[2], 'max_bytes', ARGV[3], 'max_age', ARGV[4])
