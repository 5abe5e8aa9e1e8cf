"""The operations of workers on Redis: one typed method for each script in ``lua/``.

Start with ``reservations.py``, which has the fetch. ``base.py`` runs the scripts.
"""

from celery_strategies.broker.store.queues import QueueOperations
from celery_strategies.broker.store.reservations import ReservationOperations
from celery_strategies.broker.store.stock import StockOperations
from celery_strategies.broker.store.workers import WorkerOperations


class Store(ReservationOperations, WorkerOperations, QueueOperations, StockOperations):
    """Run operations over one Redis connection.

    Any method may raise ``ConnectionLost``, or ``ResponseError`` if Redis refuses the call. The scripts are safe to
    repeat after either error. A method that ends a reservation returns False if the reservation had already ended.
    """
