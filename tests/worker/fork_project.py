"""The test project, in which another thread holds the lock of a Kombu property during every fork."""

from __future__ import annotations

import os
import threading

from kombu.transport.redis import Channel

from tests.support.project import app

__all__ = ["app"]

is_held, has_forked = threading.Semaphore(0), threading.Semaphore(0)


def hold_lock() -> None:
    with vars(Channel)["client"].lock:
        is_held.release()
        has_forked.acquire()


def start_holder() -> None:
    threading.Thread(target=hold_lock, daemon=True).start()
    is_held.acquire()


os.register_at_fork(before=start_holder, after_in_parent=has_forked.release)
