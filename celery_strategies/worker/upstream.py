"""The private names of Celery that the main process uses. ``tests/upstream/test_worker.py`` pins each one."""

from __future__ import annotations

import threading
from collections.abc import Callable
from typing import Any, Literal

from celery.concurrency.prefork import TaskPool
from celery.worker import WorkController
from celery.worker.consumer import Consumer


def resolve_auto_concurrency(worker: WorkController) -> None:
    """Turn ``--concurrency=auto`` (Celery 5.7) into the CPU quota, which Celery does only for its own prefork pool."""
    if isinstance(worker.concurrency, str) and hasattr(worker, "_resolve_auto_concurrency"):
        pool_class, worker.pool_cls = worker.pool_cls, TaskPool
        worker._resolve_auto_concurrency()
        worker.pool_cls = pool_class


def call_after(
    consumer: Consumer,
    method_name: Literal["on_ready", "update_strategies", "reset_rate_limits"],
    function: Callable[[], None],
) -> None:
    """Call *function* whenever a method of the consumer, which may be the app's own, has returned.

    Celery's loops call ``on_ready`` after each connect, and the first call sends ``worker_ready``.
    The other two make the consumer see changes to the app's tasks.
    """
    method = getattr(consumer, method_name)

    def call_both(*args: object, **kwargs: object) -> object:
        """Call the consumer's method, and then the function."""
        result = method(*args, **kwargs)
        function()
        return result

    setattr(consumer, method_name, call_both)


def get_stop_event(pidbox: object) -> threading.Event:
    """Return the event by which Celery stops the latest remote control loop of a green worker.

    ``tests/worker/pools/test_green_control.py`` pins the private name.
    """
    return vars(pidbox)["_node_shutdown"]


def forget_closed_sockets(cycle: Any) -> None:
    """Make the poller of Kombu's Redis transport drop its closed sockets. Kombu then registers their successors.

    ``select()`` would otherwise wait for the descriptor when another greenlet has got it, and eventlet raises then.
    ``tests/worker/pools/test_green_control.py`` pins the private name.
    """
    sockets = vars(cycle)["_chan_to_sock"]
    for key in [key for key, socket in sockets.items() if socket.fileno() < 0]:
        del sockets[key]
    for descriptor in set(cycle.fds) - {socket.fileno() for socket in sockets.values()}:
        cycle.poller.unregister(descriptor)


def unshare_fanout_queues(channel: Any) -> None:
    """Give a channel of Kombu's Redis transport its own record of fanout queues, so that another thread can use it.

    By default, all channels share one dictionary, over which each iterates when it closes.
    """
    vars(channel)["_fanout_queues"] = {}


class ReentrantMutex:
    """A replacement for an event dispatcher's ``mutex`` that one thread may acquire twice."""

    def __init__(self) -> None:
        self._lock = threading.RLock()

    def __enter__(self) -> None:
        self._lock.acquire()

    def __exit__(self, *_: object) -> None:
        self._lock.release()

    def locked(self) -> bool:
        """Return False. Older versions of Celery would otherwise release a lock that they do not hold, on close."""
        return False
