"""The producer side: tenant and group headers, priorities, batches, and task limit declarations.

Web processes import this package, so it must not import redis-py or worker code.
"""
