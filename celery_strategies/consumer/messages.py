"""Present reservations as Kombu messages, which can be acked, rejected and requeued."""

from __future__ import annotations

import json
from abc import abstractmethod
from base64 import b64decode
from typing import Any, Protocol, cast

from kombu.transport.virtual.base import Message

from celery_strategies.broker.connection import ConnectionLost
from celery_strategies.broker.models import Envelope, RequeueReason, Reservation
from celery_strategies.consumer.slot import Slot


class MessageOwner(Protocol):
    """The object that receives a message's ack or reject."""

    def ack(self) -> None:
        """Handle ``message.ack()``."""

    def reject(self, requeue: bool) -> None:
        """Handle ``message.reject()`` and ``message.requeue()``."""


class OwnerChannel:
    """The part of a Kombu channel that a message uses. Acks and rejects go to the message's owner."""

    no_ack_consumers = None

    def __init__(self, owner: MessageOwner) -> None:
        self.owner = owner

    def decode_body(self, body: str, encoding: str | None = None) -> str | bytes:
        """Undo the transport encoding of a message body."""
        return b64decode(body) if encoding == "base64" else body

    def basic_ack(self, delivery_tag: str, multiple: bool = False) -> None:
        """Forward an ack to the owner."""
        self.owner.ack()

    def basic_reject(self, delivery_tag: str, requeue: bool = False) -> None:
        """Forward a reject to the owner."""
        self.owner.reject(requeue)


def build_message(envelope: Envelope, owner: MessageOwner) -> Message:
    """Return a Kombu message whose ack or reject goes to *owner*."""
    return Message(envelope, channel=cast("Any", OwnerChannel(owner)))


def get_owner(message: Message) -> MessageOwner:
    """Return the owner of a message from :func:`build_message`."""
    return cast("OwnerChannel", message.channel).owner


class MessageSlot(Slot):
    """A slot that decodes each reservation into a Kombu message and passes it to :meth:`receive`."""

    #: Set before rejecting a message that no worker can run, to keep it as a dead letter.
    dead_letter_reason: str | None = None
    #: Whether the job's code has started. An ack before that is an early ack.
    job_started = False
    #: Whether the reservation has ended other than by an ack.
    released = False

    @abstractmethod
    def receive(self, message: Message) -> None:
        """Pass a message to the code that processes it, and that acks or rejects it."""

    def handle(self, reservation: Reservation) -> None:
        """Decode and receive a message. A message that is neither acked nor rejected is requeued."""
        self.job_started = self.released = False
        self.dead_letter_reason = None
        assert reservation.message is not None
        try:
            envelope = json.loads(reservation.message)
            envelope["properties"]["delivery_tag"] = reservation.tag.encode()
            if "body" not in envelope:
                raise KeyError("body")
            has_headers = envelope.get("headers") not in (None, [])
            if not has_headers:
                envelope["headers"] = {}
            message = build_message(envelope, self)
        except Exception as error:  # Whatever the error, every other slot would raise it too.
            self.dead_letter(f"not a Kombu message: {error!r}")
            return
        if not has_headers:
            # Kombu's own recovery deletes messages without headers.
            with self.stores.acquire() as store:
                store.replace_reserved_message(reservation.tag, reservation.queue, envelope)
        try:
            self.receive(message)
        except ConnectionLost:
            return  # The next fetch returns the same reservation.
        if not self.pending_ack and not self.released:
            # Celery deliberately leaves some messages unacked, and expects their redelivery.
            self.requeue(RequeueReason.REJECTED)

    def ack(self) -> None:
        """Ack the message with the next fetch. An early ack is also sent at once, since the job may take long."""
        super().ack()
        if not self.job_started and not self.context.ack_on_fetch:
            with self.stores.acquire() as store:
                store.ack_early(self.reservation.tag)

    def reject(self, requeue: bool) -> None:
        """Requeue the message. Without *requeue*, drop it, or keep it if ``dead_letter_reason`` is set."""
        if requeue:
            self.requeue(RequeueReason.REJECTED)
        elif self.dead_letter_reason:
            self.dead_letter(self.dead_letter_reason)
        else:
            super().ack()

    def requeue(self, reason: RequeueReason) -> None:
        """Return the current message to its queue."""
        self.released = True
        with self.stores.acquire() as store:
            store.requeue(self.reservation.tag, reason, self.context.settings.max_deliveries)

    def dead_letter(self, reason: str) -> None:
        """Keep the current message as a dead letter."""
        self.released = True
        with self.stores.acquire() as store:
            store.dead_letter(self.reservation.tag, reason)
