"""Where slots run: in child processes, threads, greenlets, an event loop, or the main thread.

``base`` is what Celery's worker sees as its pool, and each kind of slot has a subclass in a module of its own.
"""
