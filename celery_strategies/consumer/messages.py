"""What a slot has fetched, as a Kombu message: it can be acknowledged, rejected and requeued.

Knows nothing of Celery.
"""

from __future__ import annotations

import json
from base64 import b64decode
from typing import Any

from kombu.transport.virtual.base import Message

from celery_strategies.broker.connect import Stores
from celery_strategies.broker.connection import LostError
from celery_strategies.broker.store import Reservation, Where
from celery_strategies.consumer.context import Shared
from celery_strategies.consumer.slot import Slot


class Channel:
    """What a Kombu message needs of its channel."""

    no_ack_consumers = None

    def __init__(self, slot: MessageSlot) -> None:
        self.slot = slot

    def decode_body(self, body: Any, encoding: str | None = None) -> Any:
        return b64decode(body) if encoding == "base64" else body

    def basic_ack(self, tag: str, multiple: bool = False) -> None:
        self.slot.acknowledge()

    def basic_reject(self, tag: str, requeue: bool = False) -> None:
        self.slot.reject(requeue)


class MessageSlot(Slot):
    """A slot that makes Kombu messages. A subclass says in :meth:`receive` who gets them."""

    def __init__(self, shared: Shared, number: int, stores: Stores) -> None:
        super().__init__(shared, number, stores)
        self.channel: Any = Channel(self)
        #: Why nobody can run the message; set before it is rejected.
        self.unusable = ""
        self._begun = self._moved = False

    def receive(self, message: Message) -> None:
        """Give the message to whoever acknowledges or rejects it."""
        raise NotImplementedError

    def handle(self, reservation: Reservation) -> None:
        """Receive a message. If nobody says what becomes of it, it is delivered again."""
        self._begun = self._moved = False
        self.unusable = ""
        assert reservation.message is not None
        try:
            payload = json.loads(reservation.message)
            payload["properties"]["delivery_tag"] = reservation.tag
            payload["body"]
            has_headers = payload.get("headers") not in (None, [])
            if not has_headers:
                payload["headers"] = {}
            message = Message(payload, channel=self.channel)
        except Exception as error:  # Whatever it is, the next slot would fail as well.
            self.move("dead", f"no Kombu message: {error!r}")
            return
        if not has_headers:
            # Kombu's own recovery would lose such a message, should it ever have to return it.
            self.stores.use(
                lambda store: store.rewrite(reservation.tag, reservation.queue, payload)
            )
        try:
            self.receive(message)
        except LostError:
            return  # The next fetch returns it again.
        if not self.done and not self._moved:
            # Celery leaves some messages alone on purpose, and expects them to come back.
            self.move("last")

    def acknowledge(self) -> None:
        """Have the message never come back.

        The next fetch says so to Redis. If the work may still take long, a call of its own does.
        """
        super().acknowledge()
        if not self._begun and not self.shared.early:
            self.stores.use(lambda store: store.acknowledge_early(self.done))

    def reject(self, requeue: bool) -> None:
        """Have the message delivered again, keep it as a dead letter, or drop it."""
        if requeue:
            self.move("last")
        elif self.unusable:
            self.move("dead", self.unusable)
        else:
            super().acknowledge()

    def move(self, where: Where, detail: object = "") -> None:
        self._moved = True
        super().move(where, detail)
