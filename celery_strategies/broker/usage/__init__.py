"""The statistics of each queue: slot time, starts, failures and waits by tenant, and outcomes and run times by task.

Slots note each run in their worker's memory (``ipc/runs.py``), and the sidecar adds up the runs and sends a *report*
about once a second (``sidecar/reporter.py``). ``ledger.py`` adds up the reports of all workers, and ``storage.py``
keeps both in Redis. Outcomes are counted with their acks (``lua/core/_stats.lua``), and join the next report.
"""
