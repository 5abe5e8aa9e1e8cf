"""Tell ``celery strategies record`` about the jobs of a stock worker.

Each finished job is a Pub/Sub message, so nothing is stored. While nobody listens, at most one a second is sent.
"""

from __future__ import annotations

import json
import time
from typing import Any

from celery import Celery
from celery.utils.log import get_logger

from celery_strategies.broker.constants import KEY_ROOT, SENT_AT_PROPERTY
from celery_strategies.broker.publish import get_plain_client
from celery_strategies.settings import Settings

logger = get_logger(__name__)

#: Seconds without a message after one that nobody has received.
IDLE_DELAY = 1
#: Seconds without a message after an error.
ERROR_DELAY = 600
#: The values in a message. Times are in seconds.
COLUMNS = ("submit_s", "tenant", "queue", "run_s", "wait_s", "weight")


def get_topic(channel: Any) -> str:
    """Return the Pub/Sub channel for the jobs of a Kombu channel. Pub/Sub itself knows no databases."""
    database = channel.pool.connection_kwargs.get("db", 0)
    return f"{channel.global_keyprefix or ''}{KEY_ROOT}record:{database}"


class Recorder:
    """Record jobs from the worker's main process, so that its children need no connection."""

    def __init__(self, app: Celery, settings: Settings) -> None:
        self._app = app
        self._settings = settings
        self._silent_until = 0.0

    def watch(self, request: Any, **_: object) -> None:
        """Record a job when its task has returned or raised. This is a receiver of ``task_received``."""
        received_at = time.time()

        def on_success(*args: Any, **kwargs: Any) -> object:
            del request.on_success
            if time.monotonic() >= self._silent_until:
                self._record(request, received_at)
            return request.on_success(*args, **kwargs)

        # Only Kombu's Redis channel has a pool. The requests of celery-batches have no message.
        channel = getattr(getattr(request, "message", None), "channel", None)
        if (
            hasattr(channel, "pool")
            and request.app is self._app
            and "on_success" not in vars(request)
        ):
            request.on_success = on_success

    def _record(self, request: Any, received_at: float) -> None:
        """Publish the ``COLUMNS`` of a job."""
        message = request.message
        started_at = request.time_start or time.time()
        try:
            sent_at = message.properties.get(SENT_AT_PROPERTY, received_at)
            due_at = max(sent_at, request.eta.timestamp() if request.eta else 0)
            row = (
                round(due_at, 3),
                message.headers.get(self._settings.fair_key_header),
                message.delivery_info.get("routing_key"),
                round(max(0, time.time() - started_at), 4),
                round(max(0, started_at - due_at), 3),
                message.headers.get(self._settings.fair_weight_header),
            )
            client = get_plain_client(message.channel)
            if not client.publish(get_topic(message.channel), json.dumps(row, default=str)):
                self._silent_until = time.monotonic() + IDLE_DELAY
        except Exception as error:  # The job's outcome must be handled in any case.
            logger.warning("No job can be recorded for %d seconds: %r", ERROR_DELAY, error)
            self._silent_until = time.monotonic() + ERROR_DELAY
