"""Give a waiting job a checkpoint, without running it."""

from __future__ import annotations

import base64
import json
import time
from typing import Any

from celery_strategies.broker.constants import CHECKPOINT_PROPERTY
from celery_strategies.contrib.resumable.models import Checkpoint
from tests.support.redis_server import RedisServer

STATE = b"a private state!"


def set_checkpoint(
    redis: RedisServer, task_id: str, progress: float | None, yielded_ago: float | None = None
) -> None:
    """Rewrite a message in Kombu's list of the queue ``jobs``, as the return of a job with a checkpoint would have."""
    checkpoint = Checkpoint(base64.b64encode(STATE).decode(), "text/plain", "utf-8", progress)
    properties: dict[str, object] = {}
    if yielded_ago is not None:
        checkpoint = checkpoint._replace(run_time=5)
        properties["due_at"] = time.time() - yielded_ago
    client: Any = redis.client
    messages = client.lrange("jobs", 0, -1)
    index = [json.loads(each)["headers"]["id"] for each in messages].index(task_id)
    envelope = json.loads(messages[index])
    envelope["properties"] |= {CHECKPOINT_PROPERTY: checkpoint._asdict(), **properties}
    client.lset("jobs", index, json.dumps(envelope))
