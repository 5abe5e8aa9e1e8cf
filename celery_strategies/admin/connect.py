"""Reach the app's Redis from a command, which must never hang, also where Redis is frozen."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from redis.exceptions import ResponseError

from celery_strategies.broker.connect import check_broker, check_server, open_store
from celery_strategies.broker.connection import LostError
from celery_strategies.broker.keys import Queue
from celery_strategies.broker.store import Store
from celery_strategies.errors import StrategiesError, truncate_line

#: Seconds that a command waits for an answer.
PATIENCE = 3


@contextmanager
def reach(app: Any) -> Iterator[Store]:
    """Connect to the Redis of an app. Whatever goes wrong with it becomes a StrategiesError.

    Raises ImproperlyConfigured if the broker is not Redis.
    """
    connection = app.connection_for_read()
    check_broker(connection)
    store = open_store(connection, timeout=PATIENCE)
    try:
        check_server(store)
        yield store
    except LostError as error:
        problem = f"Redis does not answer: {truncate_line(str(error)).rstrip('.')}"
        raise StrategiesError(f"{problem}. Does it run, and is broker_url right?") from None
    except ResponseError as error:
        queues = [Queue(name) for name in app.amqp.queues]
        raise StrategiesError(f"Redis refuses: {store.why(error, queues)}") from None
    finally:
        store.link.close()
