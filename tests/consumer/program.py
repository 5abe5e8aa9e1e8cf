"""A Kombu program without Celery: ``python -m tests.consumer.program URL '{"ranks": {"a": 1}}'``.

The program consumes the queues a and b until it receives SIGTERM. Each message body is
``[name, action]``, and each delivery appends ``queue:name`` to the Redis list ``log``.
"""

from __future__ import annotations

import json
import signal
import sys
import time
from typing import Any

import redis
from kombu import Connection, Queue

from celery_strategies import StrategyConsumerMixin


class Program(StrategyConsumerMixin):
    no_ack = False

    def __init__(self, url: str, **attributes: Any) -> None:
        self.connection = Connection(url)
        self.client = redis.Redis.from_url(url)
        vars(self).update(attributes)

    def get_consumers(self, consumer: Any, channel: Any) -> list[Any]:
        return [
            consumer([Queue("a", routing_key="a")], callbacks=[self.handle_a], no_ack=self.no_ack),
            consumer([Queue("b", routing_key="b")], callbacks=[self.handle_b]),
        ]

    def handle_a(self, body: list[str], message: Any) -> None:
        self.handle("a", body, message)

    def handle_b(self, body: list[str], message: Any) -> None:
        self.handle("b", body, message)

    def handle(self, queue: str, body: list[str], message: Any) -> None:
        name, action = body
        self.client.rpush("log", f"{queue}:{name}")
        if action == "ack and fail":
            message.ack()
        if action.endswith("fail"):
            raise ConnectionError(name)  # On which Kombu's mixin continues.
        if message.delivery_info.get("redelivered"):
            action = "ack"
        if action == "sleep":
            time.sleep(60)
        if action == "work":
            time.sleep(1)
            action = "ack"
        if action != "ignore":
            getattr(message, action)()


if __name__ == "__main__":
    program = Program(sys.argv[1], **json.loads(sys.argv[2]))
    signal.signal(signal.SIGTERM, lambda *_: setattr(program, "should_stop", True))
    program.run()
