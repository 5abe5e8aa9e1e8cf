"""Integration with Celery's main process: startup, bootsteps, remote control and the autoscaler.

The main process is an ordinary Celery worker, except that it only declares the task queues. The slots consume them.
"""
