"""A slot for programs without Celery: Kombu's consumer mixin, which fetches as Celery's slots do.

Kombu connects, declares the queues, and connects again. It reads none of them: the slot fetches.
"""

from __future__ import annotations

import socket
from collections.abc import Iterator
from contextlib import nullcontext
from typing import Any

from kombu import Connection, Consumer
from kombu.exceptions import OperationalError
from kombu.mixins import ConsumerMixin
from kombu.transport.virtual.base import Message

from celery_strategies.broker.connect import Stores, check_broker
from celery_strategies.broker.connection import LostError
from celery_strategies.consumer.context import Shared
from celery_strategies.consumer.messages import MessageSlot
from celery_strategies.consumer.queues import describe
from celery_strategies.errors import invalid_setting, truncate_line
from celery_strategies.ipc.table import RUNNING
from celery_strategies.settings import Settings, load_settings

#: The settings that can be attributes of a program, by their short names.
ATTRIBUTES = (
    *("strategy", "ranks", "priority_levels", "polling_interval", "consumer_priority"),
    *("fair_share", "fair_share_by", "fair_key_header", "fair_weight_header", "limits"),
    *("group_mode", "group_key_header", "single_active_consumer", "max_deliveries", "stale_after"),
)


class ProgramSlot(MessageSlot):
    """A slot that gives each message to the Kombu consumer of its queue."""

    def __init__(self, shared: Shared, stores: Stores) -> None:
        super().__init__(shared, 0, stores)
        #: By the names of their queues.
        self.consumers: dict[str, Consumer] = {}

    def receive(self, message: Message) -> None:
        # If the process dies from here on, that counts against the message.
        self.table.phase[self.number] = RUNNING
        consumer: Any = self.consumers[self.reservation.queue]
        if consumer.no_ack:
            message.ack()
        try:
            consumer._receive_callback(message)
        except LostError:
            raise
        except Exception:
            # It must not hold up the others for ever. After some errors it is a dead letter.
            self.move("lost", self.shared.settings.max_deliveries)
            raise


class StrategyConsumerMixin(ConsumerMixin):
    """Kombu's :class:`~kombu.mixins.ConsumerMixin`, by strategy, rank, priority and tenant.

    Set ``connection``, define ``get_consumers``, call ``run``, set ``should_stop``: just as in Kombu.
    The setting ``strategies_ranks`` is the attribute ``ranks``, and so are the others.

    It handles one message at a time. One that its callbacks neither acknowledge nor reject is
    delivered again.
    """

    connection: Connection
    _slot: ProgramSlot | None = None
    _should_stop = False

    @property
    def should_stop(self) -> bool:
        """Whether ``run`` is to return. Other threads and signal handlers may set it."""
        return self._should_stop

    @should_stop.setter
    def should_stop(self, value: bool) -> None:
        self._should_stop = value
        if self._slot is not None:
            self._slot.table.stopping[0] = value
            self._slot.shared.idle.ring()

    def run(self, _tokens: int = 1, **options: Any) -> None:
        """Handle messages until ``should_stop``, over as many connections as it takes.

        Raises ImproperlyConfigured for a wrong attribute, and for a broker that is not Redis.
        """
        check_broker(self.connection)
        about = {"name": f"{type(self).__name__}@{socket.gethostname()}"}
        shared = Shared(self.connection, self._settings(), slots=1, about=about)
        shared.tend_always()
        self._slot = ProgramSlot(shared, Stores(self.connection, 1))
        try:
            super().run(_tokens, **options)
        except OperationalError:
            if not self.should_stop:
                raise
        finally:
            self._slot = None
            shared.leave()

    def consume(  # type: ignore[override]  # Kombu's is a generator, too, whatever its types say.
        self, limit: None = None, safety_interval: float = 1, **options: Any
    ) -> Iterator[None]:
        """Handle messages over one connection. Called by ``run``."""
        slot: Any = self._slot
        context: Any = self.consumer_context(**options)
        with context as (_, channel, consumers):
            queues = [queue for consumer in consumers for queue in consumer.queues]
            for queue in queues:
                if queue.exchange.type == "fanout":
                    rule = "is no list in Redis: read it with kombu.mixins.ConsumerMixin"
                    raise invalid_setting(f"exchange type of queue {queue.name!r}", "fanout", rule)
            for consumer in consumers:
                slot.consumers.update({queue.name: consumer for queue in consumer.queues})
            slot.shared.read(describe(queues, slot.shared.settings, channel.priority_steps))
            while not self.should_stop:
                self.on_iteration()
                if not slot.step():
                    slot.wait(safety_interval)
                yield

    def on_connection_error(self, exc: Exception, interval: int) -> None:
        super().on_connection_error(exc, interval)
        if self.should_stop:
            raise exc  # Kombu would try again until Redis is back.

    def on_decode_error(self, message: Any, exc: Exception) -> None:
        """Make a dead letter of a message whose body cannot be decoded. Kombu would drop it."""
        message.channel.slot.unusable = f"cannot be decoded: {truncate_line(repr(exc))}"
        message.reject()

    def _consume_from(self, *consumers: Consumer) -> Any:
        return nullcontext(consumers)

    def _settings(self) -> Settings:
        return load_settings(
            {f"strategies_{name}": getattr(self, name, None) for name in ATTRIBUTES}
        )
