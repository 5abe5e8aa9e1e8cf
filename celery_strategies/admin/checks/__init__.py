"""The system checks that need the state of the queues. Importing a module registers its checks."""

from celery_strategies.admin.checks import crowding, doctor, jobs, long_tasks, order, partitions  # noqa: F401
