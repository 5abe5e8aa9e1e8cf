"""Collect the Pub/Sub messages of a Kombu channel, so that slots publish events over their own connections."""

from __future__ import annotations

from typing import Any

from kombu import Connection

from celery_strategies.upstream import broker as upstream


class EventBuffer:
    """Takes the place of a channel's Redis client. Not thread-safe."""

    def __init__(self) -> None:
        self._events: list[tuple[str, str]] = []

    def open_channel(self, connection: Connection) -> Any:
        """Return a channel that writes to this buffer, on a Kombu connection that has no other use."""
        return upstream.open_offline_channel(connection, self)

    def take(self) -> list[tuple[str, str]]:
        """Remove and return the collected (topic, message) pairs. The topics lack the key prefix."""
        events, self._events = self._events, []
        return events

    def publish(self, topic: str, message: str) -> None:
        """Collect a message. Called by the channel."""
        self._events.append((topic, message))

    def ping(self) -> None:
        """Do nothing. Called by the channel when it opens."""
