"""The Kombu mixin and its fetch loop: a slot asks Redis for a job, runs it, and reports how it has ended.

Start with ``mixin.py``, and then ``outcomes.py``. ``sidecar`` is the process that renews the worker's lease and wakes
idle slots, and ``ipc`` is what it shares with them. This package uses Kombu, but not Celery.
"""
