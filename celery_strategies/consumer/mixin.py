"""A Kombu consumer mixin with strategies and fair share, for programs that do not use Celery.

Kombu connects, declares the queues and reconnects. A slot fetches the messages. Kombu's private names that this needs
are pinned by ``tests/worker/test_upstream.py``.
"""

from __future__ import annotations

import socket
import time
from collections.abc import Iterator
from contextlib import nullcontext
from typing import Any, cast

from kombu import Connection, Consumer
from kombu.exceptions import OperationalError
from kombu.mixins import ConsumerMixin
from kombu.transport.virtual.base import Message

from celery_strategies.broker.connect import validate_broker
from celery_strategies.broker.connection import ConnectionLost
from celery_strategies.broker.models import FailureCause, RequeueReason
from celery_strategies.broker.pool import StorePool
from celery_strategies.broker.queues import is_broadcast
from celery_strategies.broker.stats import OutcomeKind, encode_outcome
from celery_strategies.cluster.placement import place_worker, validate_placement
from celery_strategies.consumer.context import WorkerContext
from celery_strategies.consumer.messages import MessageSlot, get_owner
from celery_strategies.consumer.queues import resolve_queues, validate_queue_names
from celery_strategies.errors import invalid_setting, truncate_line
from celery_strategies.ipc.table import Phase
from celery_strategies.settings import load_settings
from celery_strategies.system import validate_platform

#: The settings that a consumer may define as attributes, without their ``strategies_`` prefix.
SETTING_ATTRIBUTES = (
    *("strategy", "ranks", "priority_levels", "polling_interval", "consumer_priority"),
    *("fair_share", "fair_share_by", "fair_key_header", "fair_weight_header", "limits"),
    *("group_mode", "group_key_header", "single_active_consumer", "max_deliveries", "stale_after"),
    "heartbeat_interval",
    "partition",
)


class ConsumerSlot(MessageSlot):
    """A slot that passes each message to the Kombu consumer of its queue."""

    context: WorkerContext

    def __init__(self, context: WorkerContext, stores: StorePool) -> None:
        super().__init__(context, 0, stores)
        #: By queue name.
        self.consumers: dict[str, Consumer] = {}
        self._was_rejected = False

    def receive(self, message: Message) -> None:
        """Run the consumer's callbacks. An exception requeues the message, and propagates.

        A message that is already acked or rejected is not requeued. With ``no_ack``, it is acked before the callbacks.
        """
        self.table.set_label(self.index, f"a message of queue {self.reservation.queue}")
        consumer: Any = self.consumers[self.reservation.queue]
        if consumer.no_ack:
            if not self.ack_early():
                return
            super().ack()
        self.table.phases[self.index] = Phase.RUNNING
        started_at, self._was_rejected = time.monotonic(), False
        try:
            consumer._receive_callback(message)
            kind: OutcomeKind = "failed" if self._was_rejected else "succeeded"
            self.state.outcome = encode_outcome(kind, "", time.monotonic() - started_at)
        except ConnectionLost:
            raise
        except Exception:
            if not (self.pending_ack or self.released):
                self.requeue(RequeueReason.FAILED)
            self.table.phases[self.index] = Phase.FINISHED
            raise

    def reject(self, requeue: bool) -> None:
        """Requeue or drop the message. A dropped one counts as failed, but is not kept."""
        self._was_rejected = True
        super().reject(requeue)

    def ack(self) -> None:
        """Ack the message in Redis at once, since the callback may keep running.

        Also marks the slot as finished. The reservation lasts until the next fetch.
        """
        super().ack()
        self.table.phases[self.index] = Phase.FINISHED
        self.ack_early()


class StrategyConsumerMixin(ConsumerMixin):
    """Kombu's `ConsumerMixin`, consuming by strategy, rank, priority and tenant.

    As with Kombu's mixin, set `connection`, define `get_consumers()`, call `run()`, and set `should_stop` to finish.
    Settings are attributes without the `strategies_` prefix. The consumer handles one message at a time. A message
    that the callbacks neither ack nor reject is redelivered.

    Example:
        ```python
        class Mailer(StrategyConsumerMixin):
            connection = Connection("redis://localhost")
            strategy = "round_robin"
            fair_share = True  # Tenants are named by the fair_key header.

            def get_consumers(self, Consumer, channel):
                return [Consumer([Queue("alerts"), Queue("emails")], callbacks=[self.send])]

            def send(self, body, message):
                print(body)
                message.ack()

        Mailer().run()
        ```
    """

    connection: Connection
    _slot: ConsumerSlot | None = None
    _should_stop = False

    @property
    def should_stop(self) -> bool:
        """Whether `run()` returns after the current message. Other threads and signal handlers may set this."""
        return self._should_stop

    @should_stop.setter
    def should_stop(self, value: bool) -> None:
        """Set the flag. While `run()` is active, also set the worker's `stopping` flag and wake the slot."""
        self._should_stop = value
        if self._slot is not None:
            self._slot.table.worker.stopping = value
            self._slot.context.slot_wakeup.notify()

    def run(self, _tokens: int = 1, **options: object) -> None:
        """Handle messages until `should_stop` is set, reconnecting as needed.

        Args:
            _tokens: How much of Kombu's restart limit each connection attempt uses.
            **options: Passed to `consume()`.

        Raises:
            ImproperlyConfigured: An attribute is invalid, the broker is not Redis, an exchange is a fanout, or the
                platform is Windows.
        """
        validate_platform()
        validate_broker(self.connection)
        settings = load_settings(
            {f"strategies_{name}": getattr(self, name, None) for name in SETTING_ATTRIBUTES}
        )
        settings = place_worker(settings, self.connection)
        name = f"{type(self).__name__}@{socket.gethostname()}"
        context = WorkerContext(self.connection, settings, name=name, max_slots=1)
        context.run_in_background(context.supervise_sidecar, "Watchdog")
        self._slot = ConsumerSlot(context, StorePool(context.broker, 1))
        try:
            super().run(_tokens, **options)
        except OperationalError:
            if not self.should_stop:
                raise
        finally:
            self._slot = None
            context.close()

    def consume(  # type: ignore[override]  # Kombu's method is a generator too, despite its stub.
        self, limit: None = None, safety_interval: float = 1, **options: object
    ) -> Iterator[None]:
        """Handle messages over one connection. Called by `run()`.

        Args:
            limit: Not supported.
            safety_interval: The longest time between two calls of `on_iteration()` while idle, in seconds.
            **options: Passed to `on_consume_ready()`.

        Yields:
            After each fetch.

        Raises:
            ImproperlyConfigured: A queue is bound to a fanout exchange, or is not in the consumer's partition.
        """
        slot = self._slot
        assert slot is not None, "call run(), not consume()"
        consumer_context: Any = self.consumer_context(**options)
        with consumer_context as (connection, channel, consumers):
            queues = [queue for consumer in consumers for queue in consumer.queues]
            for queue in queues:
                if is_broadcast(queue):
                    rule = "is not a list in Redis: consume it with kombu.mixins.ConsumerMixin"
                    raise invalid_setting(f"exchange type of queue {queue.name!r}", "fanout", rule)
            validate_queue_names(queues, slot.context.settings, connection)
            validate_placement(queues, slot.context.settings, connection)
            for consumer in consumers:
                slot.consumers.update({queue.name: consumer for queue in consumer.queues})
            context = slot.context
            context.broker.select_server(connection)
            context.set_queues(resolve_queues(queues, context.settings, channel.priority_steps))
            while not self.should_stop:
                self.on_iteration()
                if not slot.run_once():
                    slot.wait_for_work(safety_interval)
                yield

    def on_connection_error(self, exc: Exception, interval: int) -> None:
        """Log a failed connection attempt, and stop retrying if `should_stop` is set."""
        super().on_connection_error(exc, interval)
        if self.should_stop:
            raise exc

    def on_decode_error(self, message: Any, exc: Exception) -> None:
        """Keep a message whose body cannot be decoded as a dead letter. Kombu would drop it."""
        slot = cast("ConsumerSlot", get_owner(message))
        slot.reject_as = f"cannot be decoded: {truncate_line(repr(exc))}", FailureCause.INVALID
        message.reject()

    def _consume_from(self, *consumers: Consumer) -> Any:
        """Override Kombu's hook so that the consumers do not start reading from their queues."""
        return nullcontext(consumers)
