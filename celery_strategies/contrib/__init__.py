"""The optional features. Each is a folder, with any Lua and keys of its own, and the core imports none of them.

* ``deduplication``: unique and debounced jobs
* ``resumable``: checkpoints, at which a long job can yield its slot
* ``topics``: the event bus
* ``stats``: the statistics behind the dashboard and the metrics
* ``cluster``: Redis Cluster

A worker calls them through the hooks in ``consumer/features.py``. Start with ``deduplication/feature.py``, which is a
small example. ``cluster`` needs no hook, because Kombu loads its transport for a cluster's URL.
"""
