"""A TCP proxy that simulates network failures in front of a Redis server."""

from __future__ import annotations

import selectors
import socket
import threading
from contextlib import suppress


class Proxy:
    """Forwards traffic in both directions from a background thread."""

    def __init__(self, server_port: int) -> None:
        self.server_port = server_port
        self._listener = socket.create_server(("127.0.0.1", 0))
        self.url = f"redis://127.0.0.1:{self._listener.getsockname()[1]}/0"
        self._selector = selectors.DefaultSelector()
        self._selector.register(self._listener, selectors.EVENT_READ)
        self._peers: dict[socket.socket, socket.socket] = {}
        self._blackholed: set[socket.socket] = set()
        self._lock = threading.Lock()
        self._is_open = True
        self._thread = threading.Thread(target=self._run)
        self._thread.start()

    def blackhole(self) -> None:
        """Silently drop all traffic on the existing connections. New connections still work."""
        with self._lock:
            self._blackholed.update(self._peers)

    def close(self) -> None:
        """Close all connections and stop the thread."""
        self._is_open = False
        self._thread.join()
        for end in (self._listener, *self._peers):
            end.close()
        self._selector.close()

    def _run(self) -> None:
        while self._is_open:
            for key, _ in self._selector.select(0.05):
                with self._lock:
                    if key.fileobj is self._listener:
                        self._accept()
                    else:
                        self._forward(key.fileobj)  # type: ignore[arg-type]

    def _accept(self) -> None:
        client, _ = self._listener.accept()
        server = socket.create_connection(("127.0.0.1", self.server_port))
        for end, peer in ((client, server), (server, client)):
            self._peers[end] = peer
            self._selector.register(end, selectors.EVENT_READ)

    def _forward(self, end: socket.socket) -> None:
        peer = self._peers.get(end)
        if peer is None:  # Closed together with its peer earlier in this batch of events.
            return
        data = b""
        with suppress(OSError):
            data = end.recv(65536)
            if data and end not in self._blackholed:
                peer.sendall(data)
        if not data:
            for one in (end, peer):
                self._selector.unregister(one)
                self._peers.pop(one, None)
                self._blackholed.discard(one)
                one.close()
