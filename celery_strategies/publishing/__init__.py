"""The producer's side: a new job's tenant, group and priority, the limits that tasks declare, and the backlog limit.

Start with ``sender.py``, through which every message passes, and then ``tenant.py``. Web processes import this package,
so it must not import redis-py or worker code.
"""
