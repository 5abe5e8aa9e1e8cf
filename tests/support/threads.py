"""Give a worker's children a thread, as nearly every real app does: Sentry's, a tracer's or a database pool's."""

from __future__ import annotations

import threading


def start_idle_thread(**_: object) -> None:
    """Start a thread that only waits, and can take a signal. Connect this to ``worker_process_init``."""
    threading.Thread(target=threading.Event().wait, name="Idle", daemon=True).start()
