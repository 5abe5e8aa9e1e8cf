"""A connection to Redis that costs little per call, can write without waiting, and can hear what Redis says by itself.

Slots call Redis once for each job. redis-py's client would take longer for that than Redis does, so this uses the layer
below it: a connection, its parser, and nothing of its own protocol.
"""

from __future__ import annotations

import select
import threading
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Any

from hiredis import pack_command
from redis.exceptions import ResponseError


class LostError(ConnectionError):
    """The connection is gone. Whether the call arrived is unknown; all scripts may be called again."""


class Link:
    """One connection; threads take turns. The replies to what was told are read with the next call.

    The first call connects, and so does the next one after a loss. *connect* returns a new connection of redis-py:
    asked each time, it may find that another server is the primary now.
    """

    def __init__(self, connect: Callable[[], Any]) -> None:
        self._connect = connect
        self.connection: Any = None
        self._unread = 0
        self._turn = threading.Lock()
        #: Whether it sends all again over a new connection if the old one has ended: for rare calls.
        self.repeats = False
        #: The channel that it is subscribed to, only so that others can see that: as long as this process lives.
        self.channel = ""

    def tell(self, *commands: tuple[Any, ...]) -> None:
        """Have Redis do something, without waiting for the reply. What is lost with the connection is lost."""
        # If it is lost, the next call connects again, and says what is wrong.
        with self._turn, suppress(LostError):
            self._write(commands)

    def ask(self, *commands: tuple[Any, ...]) -> list[Any]:
        """Return the replies to all commands; an error of Redis is returned in its place. Raises LostError."""
        with self._turn:
            if self.repeats and self.connection is not None:
                with suppress(LostError):
                    return self._ask(commands)
            return self._ask(commands)

    def _ask(self, commands: Sequence[tuple[Any, ...]]) -> list[Any]:
        self._write(commands)
        replies = []
        try:
            while self._unread:
                try:
                    replies.append(self.read())
                except ResponseError as error:
                    replies.append(error)
                self._unread -= 1
        except Exception as error:
            self.close()
            raise LostError(str(error) or type(error).__name__) from error
        if any(
            isinstance(reply, ResponseError) and "read only replica" in str(reply)
            for reply in replies
        ):
            self.close()  # It leads to a server that is no primary any more.
        return replies[-len(commands) :]

    def read(self) -> Any:
        """Return the next reply, as soon as it is there."""
        return self.connection.read_response()

    def call(self, *command: Any) -> Any:
        """Return the reply to a command. Raises LostError, and ResponseError for what Redis refuses."""
        reply = self.ask(command)[0]
        if isinstance(reply, ResponseError):
            raise reply
        return reply

    def close(self) -> None:
        """Disconnect. The next call connects again."""
        self._unread = 0
        if self.connection is not None:
            self.connection.disconnect()
            self.connection = None

    def _write(self, commands: Sequence[tuple[Any, ...]]) -> None:
        data = b"".join([pack_command(command) for command in commands])
        try:
            if self.connection is None:
                self._open()
            self._unread += len(commands)
            self.connection.send_packed_command([data], check_health=False)
        except Exception as error:
            self.close()
            raise LostError(str(error) or type(error).__name__) from error

    def _open(self) -> None:
        self.connection = self._connect()
        if self.channel:
            # Redis confirms it as a message of its own, not with a reply.
            self.connection.send_command("SUBSCRIBE", self.channel)


class Listener(Link):
    """A link that also hears what Redis says by itself: that a watched key has changed."""

    _heard = False

    def _open(self) -> None:
        super()._open()
        self._heard = False
        self.connection._parser.set_invalidation_push_handler(self._on_invalidation)

    def _on_invalidation(self, push: Any) -> None:
        self._heard = True

    def watch(self, lists: list[str], values: list[str]) -> tuple[int, list[bytes | None]]:
        """Have :meth:`listen` return True once one of these keys changes.

        Returns how many of *lists* exist now, and what is in *values*.
        """
        # CACHING holds for the next command only, and not for what a script reads.
        caching = ("CLIENT", "CACHING", "YES")
        _, count, _, found = self.ask(caching, ("EXISTS", *lists), caching, ("MGET", *values))
        for reply in (count, found):
            if isinstance(reply, ResponseError):
                raise reply
        return count, found

    def listen(self, seconds: float, *others: int) -> bool:
        """Wait until a watched key has changed, and return whether one has.

        Ends after *seconds*, or as soon as there is something to read from one of the files *others*.
        """
        try:
            # It may have come with the last reply, and lie in the parser already.
            if not self._heard and not self.connection.can_read(0):
                poll = select.poll()
                poll.register(self.connection._sock, select.POLLIN)
                for other in others:
                    poll.register(other, select.POLLIN)
                poll.poll(max(0, seconds * 1000))
            while self.connection.can_read(0):
                self.connection.read_response(push_request=True)
        except Exception as error:
            self.close()
            raise LostError(str(error) or type(error).__name__) from error
        heard, self._heard = self._heard, False
        return heard
