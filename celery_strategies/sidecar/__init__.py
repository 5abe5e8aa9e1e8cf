"""The sidecar: a process beside each worker that does the periodic work, so that no job can delay that work.

``main`` runs one small class for each duty: ``heartbeat``, ``waker``, ``promoter``, ``classifier``,
``maintainer`` and ``recoverer``. ``batches`` runs long operations in steps between the heartbeats. ``process`` starts
and supervises the sidecar from the worker's main process. Times are ``time.monotonic()`` seconds.
"""
