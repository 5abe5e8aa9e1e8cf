"""Run Celery tasks in slots: child processes, threads, greenlets, an event loop, or the main thread.

``base`` is what Celery's worker sees as its pool, and each kind of slot has a subclass in a module of its own.
``runner`` and ``tasks`` pass a fetched message through Celery's own strategy, request and tracer.
"""
