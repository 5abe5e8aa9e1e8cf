"""The connection on which an idle worker waits for the markers of its queues.

``consumer/sidecar/waker.py`` has the rules.
"""

from __future__ import annotations

import ssl
import time
from collections import deque
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial

import hiredis

from celery_strategies.broker.connect import Broker
from celery_strategies.broker.connection import (
    Command,
    ConnectionLost,
    Reply,
    ResponseError,
    pack_commands,
)
from celery_strategies.broker.models import Marker, QueueSpec
from celery_strategies.broker.store import Store
from celery_strategies.upstream import broker as upstream

#: Seconds for which one ``BZPOPMIN`` blocks. The next one puts the worker at the end of the line.
BLOCK_SECONDS = 30
#: In bytes.
READ_SIZE = 4096


class MarkerConnection:
    """Pop markers with ``BZPOPMIN``, and watch Kombu's lists with ``CLIENT TRACKING``.

    No method waits for a marker. The constructor, which connects, and the methods raise ConnectionLost for any failure.
    The replies are parsed here, because each release of redis-py treats push messages differently, and 4 has none.

    Args:
        broker: The worker's broker.
        store: Has the names of its keys, and reads them while this connection blocks.
        queues: The queues whose markers to wait for.
        timeout: The socket timeout, in seconds.
    """

    def __init__(
        self, broker: Broker, store: Store, queues: Sequence[QueueSpec], timeout: float
    ) -> None:
        self._store = store
        self._timeout = timeout
        self._keys = keys = store.keys
        self._markers = {keys.marker(queue.name).encode(): queue for queue in queues}
        self._counters = {keys.last_marker(queue.name).encode(): queue for queue in queues}
        self._lists = {key.encode(): queue for queue in queues for key in keys.kombu_lists([queue])}
        #: The queues whose next message is this worker's to fetch, each with the number of its marker.
        self.watched: dict[QueueSpec, int] = {}
        #: The number of the marker that this connection has last popped.
        self._number = 0
        #: The function for each reply that is still to come, and when the last one is overdue.
        self._callbacks: deque[Callable[[Reply], object]] = deque()
        self._deadline = 0.0
        self._received: list[tuple[QueueSpec, Marker]] = []
        self._parser = hiredis.Reader(replyError=ResponseError)
        try:
            self._raw = broker.connect(timeout)
            self._socket = upstream.get_socket(self._raw)
            #: False if RESP3 or tracking is refused, as by some proxies.
            self.can_watch = self._enable_tracking()
        except Exception as error:  # Also from a credential provider.
            raise ConnectionLost(str(error)) from error

    @property
    def is_waiting(self) -> bool:
        """Whether the worker is in line for a marker."""
        return bool(self._callbacks)

    def fileno(self) -> int:
        """Return the descriptor that becomes readable when :meth:`receive` has something to read."""
        return self._socket.fileno()

    def start_waiting(self, watch: QueueSpec | None = None) -> None:
        """Join the line for the next marker. In the same round trip, begin to watch the queue of the last one."""
        commands: list[Command] = []
        if watch:
            # Reading a key makes Redis report its next change.
            commands.append(("GET", self._keys.last_marker(watch.name)))
            commands.append(("EXISTS", *self._keys.kombu_lists([watch])))
            self._callbacks += (
                partial(self._watch_if_latest, watch, self._number),
                partial(self._on_lists, watch),
            )
        commands.append(("BZPOPMIN", *self._markers, BLOCK_SECONDS))
        self._callbacks.append(self._on_marker)
        self._deadline = time.monotonic() + BLOCK_SECONDS + self._timeout
        try:
            self._raw.send_packed_command([pack_commands(commands)], check_health=False)
        except Exception as error:
            raise ConnectionLost(str(error)) from error

    def receive(self) -> list[tuple[QueueSpec, Marker]]:
        """Return the markers that have arrived. A message in a watched queue counts as ``Marker.JOB``."""
        try:
            self._read_available()
            while (reply := self._parser.gets()) is not False:
                if isinstance(reply, ResponseError):
                    raise reply
                if isinstance(reply, list) and reply[:1] == [b"invalidate"]:
                    self._on_invalidation(reply[1])
                else:
                    self._callbacks.popleft()(reply)
        except Exception as error:
            raise ConnectionLost(str(error)) from error
        if self.is_waiting and time.monotonic() > self._deadline:
            raise ConnectionLost("no reply")
        received, self._received = self._received, []
        return received

    def close(self) -> None:
        """Disconnect, which is the only way to leave the line."""
        self._raw.disconnect()

    def _enable_tracking(self) -> bool:
        """Switch to RESP3, which has push messages, and ask for those. Return False if Redis refuses either."""
        for command in (("HELLO", 3), ("CLIENT", "TRACKING", "ON")):
            self._raw.send_packed_command([pack_commands([command])], check_health=False)
            while (reply := self._parser.gets()) is False:
                self._read()
            if isinstance(reply, ResponseError):
                return False
        return True

    def _read(self) -> None:
        """Pass the next bytes from the socket to the parser."""
        if not (data := self._socket.recv(READ_SIZE)):
            raise ConnectionError("closed by the server")
        self._parser.feed(data)

    def _read_available(self) -> None:
        """Pass all bytes that have arrived to the parser, without waiting."""
        self._socket.settimeout(0)
        with suppress(BlockingIOError, ssl.SSLWantReadError):
            while True:
                self._read()
        self._socket.settimeout(self._timeout)

    def _on_marker(self, reply: Reply) -> None:
        if reply:  # Otherwise the time has run out.
            key, member, score = reply
            self._number = int(float(score))
            self._received.append((self._markers[key], Marker(member.decode())))

    def _watch_if_latest(self, queue: QueueSpec, number: int, last_number: bytes | None) -> None:
        """Watch a queue, unless a later marker has passed it to another worker."""
        if last_number in (None, b"%d" % number):
            self.watched[queue] = number

    def _on_lists(self, queue: QueueSpec, has_messages: bool) -> None:
        if has_messages and queue in self.watched:
            del self.watched[queue]
            self._received.append((queue, Marker.JOB))

    def _on_invalidation(self, keys: list[bytes] | None) -> None:
        """Handle a change of keys that this connection has read. After a flush, Redis names no keys."""
        for key in keys or self._lists:
            if key in self._lists:
                self._on_lists(self._lists[key], has_messages=True)
            elif (queue := self._counters[key]) in self.watched:
                # Redis also reports a key of that name in another database, such as that of a staging system.
                last_number = self._store.connection.execute("GET", key)
                self._watch_if_latest(queue, self.watched.pop(queue), last_number)
