"""What a queue's usage counters must show in the model test, whatever is lost, repeated or folded."""

from __future__ import annotations

import itertools
from collections import defaultdict
from collections.abc import Callable
from functools import partial

from celery_strategies.broker.store import Store
from celery_strategies.broker.usage import storage
from celery_strategies.broker.usage.encoding import encode_report
from celery_strategies.broker.usage.models import Usage, UsageByTenant


class UsageModel:
    """The reports that workers have sent, and the failures that the scripts must have counted."""

    def __init__(self, store: Store) -> None:
        self._store = store
        self._numbers = itertools.count(1)
        self._expected = defaultdict[str, dict[str | None, Usage]](lambda: defaultdict(Usage))

    def add_failure(self, queue: str, tenant: str | None) -> None:
        self._expected[queue][tenant].failures += 1

    def report(self, worker_id: str, queue: str, tenant: str | None) -> Callable[[], object]:
        """Return the call that reports one second of one job. The caller must make it at least once."""
        usage = Usage(slot_seconds=1)
        usage.add_start(2)
        self._expected[queue][tenant].add(usage)
        reports = {queue: encode_report(UsageByTenant(tenants={tenant: usage}))}
        return partial(storage.send_reports, self._store, worker_id, next(self._numbers), reports)

    def check(self, queue: str) -> None:
        counters, _ = storage.get_usage(self._store, queue, 0, 1)
        expected = dict(self._expected[queue])
        assert counters.tenants == expected, f"the usage is {counters.tenants}, not {expected}"
        assert counters.total == Usage.add_up(expected.values()), "wrong total of usage"
        failed = sum(each.failed for each in counters.tasks.values())
        assert failed == counters.total.failures, "tasks and tenants disagree about the failures"
