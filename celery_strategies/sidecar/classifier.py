"""Sort large backlogs by tenant. A fetch classifies only a few messages, and busy slots classify none."""

from __future__ import annotations

import math

from celery_strategies.broker.models import QueueSpec
from celery_strategies.sidecar.context import SidecarContext


class Classifier:
    """Classify one batch for each queue at a time, so that the sidecar's other duties are not delayed."""

    def __init__(self, context: SidecarContext) -> None:
        self._context = context
        self._pending: list[QueueSpec] = []

    @property
    def next_run(self) -> float:
        """Immediately while a queue may have unclassified messages, else never."""
        return 0.0 if self._pending else math.inf

    def find_pending_queues(self) -> None:
        """Find the queues with tenants that have unclassified messages."""
        self._pending = self._context.store.find_queues_with_messages(self._context.tenant_queues)

    def run_if_due(self) -> None:
        """Classify one batch of each pending queue, and drop the queues that had nothing to do."""
        store, worker_id = self._context.store, self._context.worker_id
        self._pending = [queue for queue in self._pending if store.classify(worker_id, queue)]
