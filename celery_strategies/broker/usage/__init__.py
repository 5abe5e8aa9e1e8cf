"""Usage: the slot-seconds, starts, failures and waiting times of each queue, by tenant.

Slots note each run in their worker's memory (``ipc/runs.py``), and the sidecar adds up the runs and sends a *report*
about once a second (``sidecar/reporter.py``). ``ledger.py`` adds up the reports of all workers, and ``storage.py``
keeps both in Redis. A fetch and an ack do nothing for usage, except to count a failure.
"""
