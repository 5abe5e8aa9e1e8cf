"""Choose the tenants whose usage gets time series of its own. This module does no I/O."""

from __future__ import annotations

import threading
from dataclasses import replace

from celery_strategies.broker.usage.ledger import MAX_COUNTED_TENANTS
from celery_strategies.broker.usage.models import Usage, UsageByTenant, UsageCounters


class CounterSelector:
    """Reduce a queue's counters to a number of tenants, in such a way that none of the results jumps or decreases.

    Redis keeps ``MAX_COUNTED_TENANTS`` tenants in that way. To export fewer, it is not enough to add the surplus to the
    others: when two tenants change places, that sum jumps by all that they have ever used. So this class then keeps
    counters of its own, which start from 0, and adds to them what has changed since the last scrape.
    """

    def __init__(self, max_tenants: int) -> None:
        self._max_tenants = max_tenants
        #: By key: the counters that Redis had at the last call, and the result of that call.
        self._previous: dict[object, tuple[UsageCounters, UsageCounters]] = {}
        #: Callers hold this from reading Redis until the selection, so that no older reading follows a newer one.
        self.lock = threading.Lock()

    def select(self, key: object, counters: UsageCounters, recent: UsageByTenant) -> UsageCounters:
        """Return the counters to export for the queue with this key. Those with the most *recent* usage are named."""
        if self._max_tenants >= MAX_COUNTED_TENANTS:
            return counters
        before, exported = self._previous.get(key, (counters, UsageCounters()))
        ranked = sorted(
            counters.tenants, key=lambda name: -recent.tenants.get(name, Usage()).slot_seconds
        )
        tenants = {
            name: exported.tenants.get(name, Usage()).copy() for name in ranked[: self._max_tenants]
        }
        others = Usage.add_up([exported.others, _get_increase(before.others, counters.others)])
        for name, usage in counters.tenants.items():
            tenants.get(name, others).add(_get_increase(before.tenants.get(name, Usage()), usage))
        selected = replace(counters, tenants=tenants, others=others)
        self._previous[key] = counters, selected
        return selected


def _get_increase(before: Usage, after: Usage) -> Usage:
    """Return by how much the exported figures have grown. As in Prometheus, a decrease means a new start from 0."""
    if after.slot_seconds < before.slot_seconds or after.starts < before.starts:
        before = Usage()
    return Usage(
        after.slot_seconds - before.slot_seconds,
        after.starts - before.starts,
        max(0, after.failures - before.failures),
    )
