"""Present reservations as Kombu messages, which can be acked, rejected and requeued."""

from __future__ import annotations

import random
import time
from abc import abstractmethod
from base64 import b64decode
from collections.abc import Callable
from typing import Any, Protocol, cast

from kombu.transport.virtual.base import Message

from celery_strategies.broker.models import (
    Envelope,
    FailureCause,
    Placement,
    RaisedError,
    RequeueReason,
    Reservation,
    decode_envelope,
)
from celery_strategies.broker.store import Store
from celery_strategies.consumer.slot import Slot
from celery_strategies.ipc.table import Phase

#: Seconds by which a suspect job is postponed while its worker runs another suspect.
SUSPECT_DELAY = 1


class MessageOwner(Protocol):
    """The object that receives a message's ack or reject."""

    def ack(self) -> None:
        """Handle ``message.ack()``."""

    def reject(self, requeue: bool) -> None:
        """Handle ``message.reject()`` and ``message.requeue()``."""


class OwnerChannel:
    """The part of a Kombu channel that a message uses. Acks and rejects go to the message's owner, if any."""

    no_ack_consumers = None

    def __init__(self, owner: MessageOwner | None) -> None:
        self.owner = owner

    def decode_body(self, body: str, encoding: str | None = None) -> str | bytes:
        """Undo the transport encoding of a message body."""
        return b64decode(body) if encoding == "base64" else body

    def basic_ack(self, delivery_tag: str, multiple: bool = False) -> None:
        """Forward an ack to the owner."""
        if self.owner is not None:
            self.owner.ack()

    def basic_reject(self, delivery_tag: str, requeue: bool = False) -> None:
        """Forward a reject to the owner."""
        if self.owner is not None:
            self.owner.reject(requeue)


def build_message(envelope: Envelope, owner: MessageOwner | None) -> Message:
    """Return a Kombu message whose ack or reject goes to *owner*."""
    return Message(envelope, channel=cast("Any", OwnerChannel(owner)))


def get_owner(message: Message) -> MessageOwner | None:
    """Return the owner of a message from :func:`build_message`."""
    return cast("OwnerChannel", message.channel).owner


class MessageSlot(Slot):
    """A slot that decodes each reservation into a Kombu message and passes it to :meth:`receive`."""

    #: Set before rejecting a message that no worker can run, to keep it as a dead letter.
    reject_as: tuple[str, FailureCause] | None = None
    #: Whether Redis has confirmed the end of the reservation.
    released = False
    #: Of the current message.
    envelope: Envelope

    @abstractmethod
    def receive(self, message: Message) -> None:
        """Pass a message to the code that processes it, and that acks or rejects it."""

    @property
    def job_started(self) -> bool:
        """Whether the current job has started."""
        return self.table.phases[self.index] >= Phase.RUNNING

    def handle(self, reservation: Reservation) -> None:
        """Decode and receive a message. A message that is neither acked nor rejected is requeued.

        A malformed message becomes a dead letter, and a suspect that may not start yet is postponed.
        """
        self.released, self.reject_as = False, None
        message = self._decode(reservation)
        if message is None:
            return
        if not self._admit_suspect(message):
            self.postpone(SUSPECT_DELAY)
            return
        try:
            self.receive(message)
        finally:
            # An ack that another thread sends later must not apply to the slot's next job.
            cast("OwnerChannel", message.channel).owner = None
        if self.released:
            return
        if not self.pending_ack:
            # Celery deliberately leaves some messages unacked, and expects their redelivery.
            self.requeue(RequeueReason.REJECTED)
        elif not self.job_started:
            # The job was revoked or has expired. An ack by the next fetch would charge it.
            self._release(lambda store: store.ack(reservation.tag, started=False))

    def _decode(self, reservation: Reservation) -> Message | None:
        """Return a reservation's Kombu message. Return None after making a malformed one a dead letter.

        A message without headers is given empty ones, also in Redis, because Kombu's own recovery would delete it.
        """
        assert reservation.message is not None
        try:
            envelope = decode_envelope(reservation.message)
            envelope["properties"]["delivery_tag"] = reservation.tag.encode()
            if "body" not in envelope:
                raise KeyError("body")
            has_headers = envelope.get("headers") not in (None, [])
            if not has_headers:
                envelope["headers"] = {}
            message = build_message(envelope, self)
            self.envelope = envelope
        except Exception as error:  # Whatever the error, every other slot would raise it too.
            self.dead_letter(f"not a Kombu message: {error!r}", FailureCause.INVALID)
            return None
        if not has_headers:
            with self.stores.acquire() as store:
                store.replace_reserved_message(reservation.tag, reservation.queue, envelope)
        return message

    def _admit_suspect(self, message: Message) -> bool:
        """Return False if the job is suspected of crashing workers, and must not run beside this worker's jobs."""
        max_deliveries = self.context.settings.max_deliveries
        info: object = message.delivery_info
        is_first_delivery = isinstance(info, dict) and info and not info.get("redelivered")
        if is_first_delivery or not max_deliveries:
            return True
        return self.call_with_retry(
            lambda store: store.admit_suspect(self.reservation.tag, max_deliveries)
        )

    def ack_early(self) -> bool:
        """Ack the message in Redis now. Return False if the reservation has ended, because the lease was lost.

        The slot keeps the reservation, and ``pending_ack`` is unchanged. ``released`` is set only with False.
        """
        self.released = not self.call_with_retry(
            lambda store: store.ack_early(self.reservation.tag)
        )
        return not self.released

    def reject(self, requeue: bool) -> None:
        """Requeue the message. Without *requeue*, drop it, or keep it if ``reject_as`` is set."""
        if requeue:
            self.requeue(RequeueReason.REJECTED)
        elif self.reject_as:
            self.dead_letter(*self.reject_as)
        else:
            self.ack()

    def requeue(self, reason: RequeueReason) -> None:
        """End the reservation and return its message to the queue.

        A job that has started and was acked early, or that has crashed too often, becomes a dead letter instead.
        """
        max_deliveries = self.context.settings.max_deliveries
        self._release(lambda store: store.requeue(self.reservation.tag, reason, max_deliveries))

    def schedule(self, due_at: float, placement: Placement) -> None:
        """Hold the current message back in Redis, with the arguments of ``Store.schedule``, and wake the sidecar."""
        self._release(lambda store: store.schedule(self.reservation.tag, due_at, placement))
        self.context.sidecar_wakeup.notify()  # The promoter may have to run earlier.

    def postpone(self, delay: float) -> None:
        """Offer the current job to all workers again after about *delay* seconds, without losing its order."""
        self.schedule(time.time() + delay * random.uniform(0.5, 1.5), Placement.KEEP_POSITION)

    def dead_letter(self, reason: str, cause: FailureCause, traceback: str = "") -> None:
        """Keep the current message as a dead letter."""
        self._release(
            lambda store: store.dead_letter(
                self.reservation.tag, reason, cause, started=self.job_started, traceback=traceback
            )
        )

    def keep_failed(self, error: RaisedError) -> None:
        """Keep the current message as a dead letter whose failure is already recorded. This replaces the ack."""
        self._release(
            lambda store: store.keep_failed(self.reservation.tag, error, self.state.outcome)
        )

    def _release(self, operation: Callable[[Store], object]) -> None:
        """Run an operation that ends the reservation, until Redis has confirmed it.

        Then sets ``released`` and clears ``pending_ack``.
        """
        self.call_with_retry(operation)
        self.released, self.pending_ack = True, None
