"""One tour of the product, through apps of many shapes.

Each module in ``shapes`` is an app that Celery accepts, and that differs from the others in one way. It has the ``app``
for ``-A``, and a ``tour``, which gives that app its tasks. To add a shape, copy ``shapes/plain.py``.

A shape may change its whole process, as by registering a serializer. So only ``test_apps.py`` runs in pytest's process.
``producer.py`` publishes the jobs, and ``operations.py`` runs the commands and opens the dashboard.
"""
