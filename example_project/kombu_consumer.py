"""A Kombu program without Celery. It runs the same fetch loop as a worker's slot, with ranks and fair share.

Messages are plain JSON, and name their customer in the header ``fair_key``.
"""

import os
import signal

from kombu import Connection, Queue

from celery_strategies import StrategyConsumerMixin

QUEUES = [Queue(name, routing_key=name) for name in ("webhooks", "refunds")]


class Dispatcher(StrategyConsumerMixin):
    """Handle refunds before webhooks, and let customers take turns within each queue."""

    ranks = {"refunds": 1}  # noqa: RUF012
    fair_share = True

    def __init__(self, connection):
        self.connection = connection

    def get_consumers(self, Consumer, channel):  # noqa: N803  # Kombu's name for the argument.
        return [Consumer(QUEUES, callbacks=[self.dispatch])]

    def dispatch(self, body, message):
        """Handle one message."""
        print(f"Handled {body['name']}", flush=True)
        message.ack()


if __name__ == "__main__":
    dispatcher = Dispatcher(Connection(os.environ.get("REDIS_URL", "redis://localhost:6379/0")))
    for signum in (signal.SIGTERM, signal.SIGINT):
        signal.signal(signum, lambda *_: setattr(dispatcher, "should_stop", True))
    dispatcher.run()
