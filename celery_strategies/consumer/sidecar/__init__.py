"""The sidecar: a process beside each worker that does the periodic work, so that no job can delay that work.

``main`` has the loop, which promotes, classifies and maintains by itself, and calls ``heartbeat``, ``waker``,
``recoverer`` and the features for the other duties. ``process`` starts and supervises the sidecar from the worker's
main process, and ``health`` answers probes. Times are ``time.monotonic()`` seconds.

Maintenance, refreshing and pruning have intervals in seconds, and start at the next heartbeat after that. So a longer
heartbeat interval delays them by at most one such interval.
"""
