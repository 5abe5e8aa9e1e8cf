"""The statistics of each queue: slot time and waits by tenant, and outcomes and run times by task and by worker.

Slots note each run in their worker's memory (``consumer/ipc/runs.py``), and scripts count how attempts end
(``_stats.lua``). Every five seconds, the sidecar makes an *update* of both, and adds it to the queue's totals and
current buckets. Start with ``updater.py``.
"""
