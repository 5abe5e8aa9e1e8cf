"""Read the records of jobs as they are stored."""

from __future__ import annotations

import re
from typing import Any

from celery_strategies.broker.models import JobRecord, RecordState, SubqueueId
from tests.support.redis_server import RedisServer


def get_records(redis: RedisServer, state: str, prefix: str = "") -> list[JobRecord]:
    """Return the records in a state. Scheduled and finished ones are in the order of their times."""
    client: Any = redis.client
    with client.pipeline() as pipeline:
        pipeline.hgetall(f"{prefix}strategies:records").hgetall(f"{prefix}strategies:messages")
        stored, messages = pipeline.execute()
    records = [
        JobRecord.parse(name.encode(), record.encode(), messages[name].encode())
        for name, record in stored.items()
    ]
    found = [each for each in records if each.state is RecordState(state)]
    return sorted(found, key=lambda each: each.fields.get("member", ""))


def parse_subqueue_key(key: str) -> tuple[str, int, SubqueueId] | None:
    """Return the queue, priority and subqueue in the key of a subqueue, else None."""
    match = re.search(r"strategies:\{(.+?)\}:jobs:(\d):(.*)", key, re.DOTALL)
    return (match[1], int(match[2]), SubqueueId.parse(match[3])) if match else None
