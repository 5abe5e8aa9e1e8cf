-- Find out whether a queue has a worker, which on stock Celery would hold the jobs that wait for their ETA.
-- ARGV: prefix, queue
-- Returns: 1 or 0
-- Safe to repeat: it changes nothing.
return require('workers').any_serves(ARGV[2]) and 1 or 0
