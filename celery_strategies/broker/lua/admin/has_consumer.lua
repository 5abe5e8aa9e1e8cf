-- Find out whether a queue has a consumer with a live lease.
-- ARGV: prefix, queue
-- Returns: 1 or 0
-- Safe to repeat: it changes nothing.
return require('workers').has_live_consumer(ARGV[2]) and 1 or 0
