"""Celery's worker with ``-P strategies``: its bootsteps, its pools, and a job's way through Celery.

The modules here run in the main process. That is an ordinary Celery worker, except that it only declares the task
queues. Its *slots* consume them: ``pools`` runs the slots, and ``execution`` runs a job that a slot has fetched.
``checks`` has what a starting worker warns about. Start with ``boot.py``, which puts a worker together.
"""
