"""The test project with an event bus. Its handlers write to the Redis list ``log``."""

from __future__ import annotations

import json
import os
from typing import Any

import redis
from celery import Celery, Task

from celery_strategies.contrib.topics import EventBus
from tests.support.project import make_app


def add_handlers(app: Celery, log_url: str) -> EventBus:
    """Create a bus with the handlers audit (all topics), billing, mail and relay."""
    bus = EventBus(app)
    client = redis.Redis.from_url(log_url)

    @bus.on("#", queue="audit", name="audit")
    def audit(topic: str, payload: Any) -> None:
        client.rpush("log", f"audit {topic}")

    @bus.on("orders.*", "refunds.#", queue="billing", rank=1, name="billing", ignore_result=False)
    def bill(topic: str, payload: Any) -> Any:
        client.rpush("log", f"billing {topic}")
        return payload

    @bus.on("orders.#", queue="mail", rank=2, name="mail", bind=True, acks_late=True)
    def mail(self: Task, topic: str, payload: Any) -> None:
        client.rpush("log", f"mail {topic}")
        if payload == "retry" and not self.request.retries:
            raise self.retry(countdown=0)

    @bus.on("relay", queue="relay", name="relay")
    def relay(topic: str, payload: Any) -> None:
        bus.publish("relayed", payload)

    return bus


def get_tenant(topic: str, payload: Any) -> Any:
    """Resolve an event's tenant, for ``strategies_event_fair_share``."""
    return payload["tenant"]


if "TEST_PROJECT" in os.environ:
    project = json.loads(os.environ["TEST_PROJECT"])
    app = make_app(**project)
    add_handlers(app, project["log_url"])
