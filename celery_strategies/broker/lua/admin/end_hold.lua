-- Remove a throttled subqueue from the index if edit_jobs.lua has emptied it. Its ordered sequence then goes on.
-- ARGV: prefix, queue, priority, subqueue
-- Returns: nil
-- Safe to repeat: a subqueue with jobs stays.
local subqueues = require('subqueues')

subqueues.unlist_if_empty(ARGV[2], ARGV[3], ARGV[4])
