"""Every change to Celery, Kombu, billiard and redis-py, and every use of their private names.

Read this folder to support a new release. ``tests/upstream`` checks the names, and ``admin/checks/versions.py`` has the
bugs of older releases. Apart from ``patches``, the modules are divided by what they may import:

* ``app`` is for every process, and imports neither redis-py nor Celery's worker.
* ``broker`` imports no Celery.
* ``worker`` does not import Celery's consumer: see ``worker/selection.py``.

Only these subclasses override or use private names elsewhere. ``tests/upstream/test_private_names.py`` lists the names.

* ``consumer/mixin.py``: ``StrategyConsumerMixin``
* ``worker/queue_declarer.py``: ``QueueDeclarer``
* ``cluster/transport.py``: ``Channel`` and ``_Poller``
* ``cluster/backend.py``: ``ClusterBackend`` and ``ResultConsumer``
* ``cluster/nodes.py``: ``ClusterConnection``
"""
