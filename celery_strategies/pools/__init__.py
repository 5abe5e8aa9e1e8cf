"""Slots: the loop that fetches a message and runs it, in processes, threads, greenlets or the worker itself.

``loop`` knows nothing of Celery, ``tasks`` runs what was fetched through Celery's own code, and the pools start and
end slots. The pulse, the helper process of each worker, is here, too. What Celery's main process does beside its pool
is in ``worker``.
"""
