"""Give a waiting job a checkpoint, without running it."""

from __future__ import annotations

import base64
import json
import time
from typing import Any

from celery_strategies.broker.models.checkpoints import Checkpoint, with_checkpoint
from tests.support.redis_server import RedisServer

STATE = b"a private state!"


def set_checkpoint(
    redis: RedisServer, task_id: str, progress: float | None, yielded_ago: float | None = None
) -> None:
    """Rewrite a message in Kombu's list of the queue ``jobs``, as a checkpoint or a yield would have."""
    checkpoint = Checkpoint(base64.b64encode(STATE).decode(), "text/plain", "utf-8", progress)
    properties = {}
    if yielded_ago is not None:
        checkpoint = checkpoint._replace(run_time=5)
        properties["due_at"] = time.time() - yielded_ago
    client: Any = redis.client
    messages = client.lrange("jobs", 0, -1)
    index = [json.loads(each)["headers"]["id"] for each in messages].index(task_id)
    client.lset("jobs", index, with_checkpoint(messages[index], checkpoint, **properties))
