"""The network between one client and Redis, as a TCP proxy that can misbehave."""

from __future__ import annotations

import selectors
import socket
import threading
import time
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from typing import Literal, TypeAlias

#: ``cut`` closes connections. ``silent`` delivers all traffic when it ends, even that of connections which the client
#: has closed since. ``drop_replies`` lets Redis execute commands, and closes the affected connections when it ends.
Mode: TypeAlias = Literal["healthy", "cut", "silent", "slow", "drop_replies"]

#: Seconds by which the mode ``slow`` delays each direction.
LATENCY = 0.15


class Proxy:
    """Forward connections to the current primary, from a thread that runs until the process exits."""

    def __init__(self, get_port: Callable[[], int]) -> None:
        self.on_reply: Callable[[bytes], None] | None = None
        self._get_port = get_port
        self._mode: Mode = "healthy"
        self._listener = socket.create_server(("127.0.0.1", 0))
        self.url = f"redis://127.0.0.1:{self._listener.getsockname()[1]}/0"
        self._selector = selectors.DefaultSelector()
        self._selector.register(self._listener, selectors.EVENT_READ)
        self._peers: dict[socket.socket, socket.socket] = {}
        self._damaged: set[socket.socket] = set()
        #: The time of receipt, the source, and the data, which is empty at the end of a stream.
        self._in_transit: deque[tuple[float, socket.socket, bytes]] = deque()
        self._lock = threading.Lock()
        threading.Thread(target=self._run, daemon=True).start()

    def set_mode(self, mode: Mode) -> None:
        """Begin or end a fault."""
        with self._lock:
            self._mode = mode
            for end in list(self._peers if mode == "cut" else self._damaged):
                self._close(end)

    def _run(self) -> None:
        while True:
            ready = self._selector.select(0.03 if self._in_transit else None)
            with self._lock:
                for key, _ in ready:
                    if key.fileobj is self._listener:
                        self._accept()
                    elif key.fileobj in self._peers:
                        self._receive(key.fileobj, is_reply=key.data)
                self._deliver()

    def _accept(self) -> None:
        client, server = self._listener.accept()[0], socket.socket()
        if self._mode == "cut" or server.connect_ex(("127.0.0.1", self._get_port())):
            client.close()
            server.close()
            return
        for end, peer in ((client, server), (server, client)):
            end.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            self._peers[end] = peer
            self._selector.register(end, selectors.EVENT_READ, end is server)

    def _receive(self, end: socket.socket, *, is_reply: bool) -> None:
        data = b""
        with suppress(OSError):
            data = end.recv(65536)
        if not data:
            self._selector.unregister(end)
        if is_reply and self.on_reply:
            self.on_reply(data)
        if is_reply and self._mode == "drop_replies":
            self._damaged.add(end)
        else:
            self._in_transit.append((time.monotonic(), end, data))

    def _deliver(self) -> None:
        cutoff = time.monotonic() - (LATENCY if self._mode == "slow" else 0)
        while self._mode != "silent" and self._in_transit and self._in_transit[0][0] <= cutoff:
            _, source, data = self._in_transit.popleft()
            if not data:
                self._close(source)
            elif source in self._peers:
                with suppress(OSError):
                    self._peers[source].sendall(data)

    def _close(self, end: socket.socket) -> None:
        for each in (end, self._peers[end]) if end in self._peers else ():
            with suppress(KeyError):  # Its stream has already ended.
                self._selector.unregister(each)
            del self._peers[each]
            self._damaged.discard(each)
            each.close()
