-- Find out whether a queue has a worker, which on stock Celery would hold the jobs that wait for their ETA. A dead
-- worker counts, because a stock worker that is killed keeps those jobs too.
-- ARGV: prefix, queue
-- Returns: 1 or 0
-- Safe to repeat: it changes nothing.
return require('workers').has_registered_worker(ARGV[2]) and 1 or 0
