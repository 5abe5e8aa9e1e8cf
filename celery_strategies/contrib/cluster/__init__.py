"""Redis Cluster: the transport, the result backend, and the mapping of queues to partitions.

A partition is a complete, separate broker. This package confines a connection to one, so that the engine works as on a
single server, and holds the stores of all of them for operators. Nothing moves jobs between partitions.

The core does not import this package. Kombu and Celery load the transport and the backend for a cluster's URL. Start
with ``transport.py``.

redis-py's cluster client is not used. It follows an ``ASK`` with ``ASKING``, which would let a script run on a node
that has only some of a partition's keys. The clients here wait until the migration of the hash slot has ended.
"""
