"""Read the records of jobs as they are stored."""

from __future__ import annotations

from typing import Any

from celery_strategies.broker.models import JobRecord, RecordState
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
