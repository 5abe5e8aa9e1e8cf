"""A TCP proxy that delays what clients send, in place of a network. It needs no privileges, but uses some CPU time."""

from __future__ import annotations

import multiprocessing
import selectors
import socket
import time
from collections import deque
from collections.abc import Iterator
from contextlib import contextmanager, suppress


@contextmanager
def run_proxy(port: int, delay_ms: float) -> Iterator[str]:
    """Run a proxy to a Redis server on 127.0.0.1 during the block, and yield its URL."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        process = multiprocessing.get_context("fork").Process(
            target=_forward, args=(listener, port, delay_ms / 1000), daemon=True
        )
        process.start()
        try:
            yield f"redis://127.0.0.1:{listener.getsockname()[1]}/0"
        finally:
            process.kill()
            process.join()


def _forward(listener: socket.socket, port: int, delay: float) -> None:
    """Pass data on until the process is killed."""
    selector = selectors.SelectSelector()  # The others round a timeout up to a millisecond.
    selector.register(listener, selectors.EVENT_READ)
    delayed: deque[tuple[float, socket.socket, bytes]] = deque()
    while True:
        for key, _ in selector.select(
            max(0, delayed[0][0] - time.monotonic()) if delayed else None
        ):
            if key.fileobj is listener:
                client, server = listener.accept()[0], socket.create_connection(("127.0.0.1", port))
                for end, peer in ((client, server), (server, client)):
                    end.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                    selector.register(end, selectors.EVENT_READ, (end, peer, end is client))
                continue
            (end, peer, is_request), data = key.data, b""
            with suppress(OSError):
                data = end.recv(1 << 20)
            if not data:
                selector.unregister(end)
            if is_request:
                delayed.append((time.monotonic() + delay, peer, data))
            else:
                _send(peer, data)
        while delayed and delayed[0][0] <= time.monotonic():
            _send(*delayed.popleft()[1:])


def _send(end: socket.socket, data: bytes) -> None:
    """Send data, or without any, end the stream."""
    with suppress(OSError):
        if data:
            end.sendall(data)
        else:
            end.shutdown(socket.SHUT_WR)
