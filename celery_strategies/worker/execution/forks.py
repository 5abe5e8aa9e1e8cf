"""Keep the worker's signal handling out of the processes that tasks fork.

A child of ``multiprocessing.Pool``, for example, would inherit Celery's handler of SIGTERM. It would then survive
``Pool.terminate()``, and its task would wait for it forever.
"""

from __future__ import annotations

import os
import signal
import threading
from functools import cache, partial

#: These are blocked during a fork. A signal that reached the child before the reset of its handlers would be lost.
_WORKER_SIGNALS = ("SIGTERM", "SIGINT", "SIGQUIT", "SIGHUP", "SIGUSR1", "SIGUSR2")
_WORKER_PACKAGES = ("celery", "billiard", "celery_strategies")

_forking_thread = threading.local()


@cache
def reset_signals_in_forks() -> None:
    """Make every later fork of this process drop the worker's signal handlers. Those of the app are kept."""
    os.register_at_fork(
        before=_block_signals, after_in_parent=unblock_signals, after_in_child=_reset_signals
    )


def _block_signals() -> None:
    """Delay the worker's signals in the calling thread."""
    signals = [getattr(signal, name) for name in _WORKER_SIGNALS]
    _forking_thread.mask = signal.pthread_sigmask(signal.SIG_BLOCK, ())
    signal.pthread_sigmask(signal.SIG_BLOCK, signals)


def unblock_signals() -> None:
    """Undo :func:`_block_signals`, if the calling thread is forking.

    A signal handler must call this before it raises. Another thread can take a signal that this one has blocked, and
    the handler's exception could then skip the hook that follows the fork. No later signal would reach this thread.
    """
    if (mask := getattr(_forking_thread, "mask", None)) is not None:
        signal.pthread_sigmask(signal.SIG_SETMASK, mask)
        _forking_thread.mask = None


def _reset_signals() -> None:
    """Restore the default action of each signal that the worker handles."""
    try:
        # The parent's event loop would take the child's signals for its own.
        signal.set_wakeup_fd(-1)
        for signum in signal.valid_signals():
            if _is_workers_handler(signal.getsignal(signum)):
                # Ctrl-C reaches all processes of a terminal, and a warm shutdown must let the job finish.
                signal.signal(signum, _ignore if signum == signal.SIGINT else signal.SIG_DFL)
    finally:
        unblock_signals()


def _ignore(*_: object) -> None:
    """Ignore a signal. Unlike ``SIG_IGN``, this does not pass on to a program that the process executes."""


def _is_workers_handler(handler: object) -> bool:
    """Return whether a signal handler belongs to the worker, also if it is wrapped as the green pools do."""
    if isinstance(handler, partial):
        return any(map(_is_workers_handler, (handler.func, *handler.args)))
    return str(getattr(handler, "__module__", "")).partition(".")[0] in _WORKER_PACKAGES
