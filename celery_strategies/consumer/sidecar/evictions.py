"""Log when Redis evicts keys that may hold jobs. If it evicts one of Kombu's lists, no other trace is left."""

from __future__ import annotations

import logging

from celery_strategies.broker.store import Store

logger = logging.getLogger(__name__)

#: Seconds between two checks.
CHECK_INTERVAL = 10
#: Seconds until the next check after a warning, or if the server's policy spares the jobs.
QUIET_INTERVAL = 600


class EvictionMonitor:
    """Follow the count of evicted keys on a server with an ``allkeys-*`` policy."""

    def __init__(self, store: Store) -> None:
        self._store = store
        self._count: int | None = None
        self._next_check = 0.0

    def check(self, now: float) -> None:
        """Log a warning if the count has grown since the last check. *now* is from ``time.monotonic()``."""
        if now < self._next_check:
            return
        policy = self._store.get_server_info("memory").get("maxmemory_policy", "")
        if not policy.startswith("allkeys"):
            self._next_check = now + QUIET_INTERVAL
            return
        self._next_check = now + CHECK_INTERVAL
        count = int(self._store.get_server_info("stats").get("evicted_keys", 0))
        if self._count is not None and count > self._count:
            self._next_check = now + QUIET_INTERVAL
            logger.warning(
                "Redis has evicted %d of its keys under the policy %s, so waiting jobs may be lost. "
                "Set maxmemory-policy to noeviction, and run `celery strategies repair`",
                count - self._count,
                policy,
            )
        self._count = count
