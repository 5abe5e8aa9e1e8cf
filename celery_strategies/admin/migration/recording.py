"""Write a log of the jobs that stock workers finish, for ``simulate``."""

from __future__ import annotations

import csv
import json
import time
from collections.abc import Iterator
from typing import Any, TextIO

from celery import Celery
from kombu.exceptions import OperationalError

from celery_strategies.broker.connect import validate_broker
from celery_strategies.broker.publish import get_plain_client
from celery_strategies.errors import StrategiesError
from celery_strategies.worker.recorder import COLUMNS, get_topic

#: The longest silence on the connection, in seconds. A hosted Redis closes idle connections.
PING_INTERVAL = 10


def record_jobs(app: Celery, file: TextIO, seconds: float) -> Iterator[str | None]:
    """Write a CSV row for each job that ends on a stock worker within some seconds, and yield the job's tenant.

    Raises:
        StrategiesError: The connection has failed. The rows until then are written.
    """
    writer = csv.writer(file, lineterminator="\n")
    deadline = time.monotonic() + seconds
    connection: Any = app.connection_for_read()
    validate_broker(connection)
    try:
        with connection:
            channel = connection.ensure_connection(max_retries=0).default_channel
            with get_plain_client(channel).pubsub() as subscription:
                subscription.subscribe(get_topic(channel))
                writer.writerow(COLUMNS)
                while (remaining := deadline - time.monotonic()) > 0:
                    message = subscription.get_message(timeout=min(PING_INTERVAL, remaining))
                    if message is None:
                        subscription.ping()
                    elif message["type"] == "message":
                        writer.writerow(row := json.loads(message["data"]))
                        yield row[COLUMNS.index("tenant")]
                    file.flush()
    except (OperationalError, *connection.connection_errors, *connection.channel_errors) as error:
        raise StrategiesError(
            f"The recording has ended, because Redis has failed: {error}"
        ) from None
