"""Copy revokes to the other partitions of a cluster, which may have no worker to store them."""

from __future__ import annotations

import threading
import time
from collections import deque
from collections.abc import Sequence
from contextlib import suppress

from celery.utils.log import get_logger
from celery.worker import state

from celery_strategies.broker.connection import REDIS_ERRORS
from celery_strategies.broker.store import Store

logger = get_logger(__name__)

#: For how many seconds, and up to what number, Redis keeps revoked task ids: the same as a worker does.
REVOKE_RETENTION = int(state.REVOKE_EXPIRES), state.REVOKES_MAX
#: In seconds.
RETRY_DELAY = 1


class RevokeCopier:
    """Store revokes in one partition. After an error, a thread takes over, so that remote control need not wait."""

    def __init__(self, store: Store) -> None:
        self._store = store
        #: The arguments of the calls to :meth:`copy` that have not succeeded. A thread runs while there are any.
        self._pending: deque[tuple[Sequence[str], Sequence[str]]] = deque()
        self._lock = threading.Lock()

    def copy(self, task_ids: Sequence[str], queues: Sequence[str]) -> None:
        """Store revokes, now or as soon as the partition accepts them, with the arguments of ``Store.add_revoked``."""
        with self._lock:
            self._pending.append((task_ids, queues))
            if len(self._pending) > 1:
                return
        try:
            self._flush()
        except REDIS_ERRORS as error:
            logger.warning(
                "Cannot store revoked task ids in partition %s: %s. Retrying",
                self._store.partition,
                error,
            )
            threading.Thread(target=self._retry, name="Revokes", daemon=True).start()

    def _flush(self) -> None:
        """Store all pending revokes."""
        while True:
            task_ids, queues = self._pending[0]
            self._store.add_revoked(task_ids, *REVOKE_RETENTION, queues)
            with self._lock:
                self._pending.popleft()
                if not self._pending:
                    return

    def _retry(self) -> None:
        """Call :meth:`_flush` until it succeeds."""
        while True:
            time.sleep(RETRY_DELAY)
            with suppress(*REDIS_ERRORS):
                self._flush()
                return
