"""The part of the simulation that checks which header limit Redis has for each tenant."""

from __future__ import annotations

from collections import defaultdict
from typing import Any

from celery_strategies.broker.constants import SENT_AT_HEADER
from celery_strategies.broker.models import LimitId, QueueSpec
from celery_strategies.settings import parse_concurrency
from tests.broker.model import Job, Model, State
from tests.broker.simulated_store import SimulatedStore, Snapshot


class HeaderLimits:
    """Give the model the stored limits, and check that each is the newest and lasts as long as its tenant's jobs."""

    def __init__(self, model: Model, store: SimulatedStore) -> None:
        self.model, self.store = model, store
        #: The time and the concurrency of all messages so far, by tenant.
        self._published = defaultdict[str | None, set[tuple[int, str]]](set)
        self._is_used = False
        #: The queues that have had a limit, and the tenants that had a running job when their queue got its first.
        self._queues: set[str] = set()
        self._early_tenants: set[LimitId] = set()
        self._running: set[LimitId] = set()

    def add_headers(self, job: Job, headers: dict[str, Any]) -> None:
        """Complete the headers of a message that is being published."""
        job.sent_at = self.model.now
        headers.update({"fair_concurrency": job.concurrency, SENT_AT_HEADER: job.sent_at / 1000})
        self._published[job.tenant_header].add((job.sent_at, str(job.concurrency or "")))
        self._is_used |= job.concurrency is not None

    def read(self, snapshot: Snapshot | None = None) -> dict[LimitId, tuple[int, str]]:
        """Update the model, and return the time and the concurrency of each stored limit."""
        entries = (snapshot or self.store.take_snapshot()).header_limits if self._is_used else {}
        stored = {}
        for field, entry in entries.items():
            time, value = entry.split(" ")
            stored[LimitId.for_tenant(*field.split(" "))] = int(time), value
        self.model.header_limits = {
            limit: parse_concurrency(value if "%" in value else int(value))
            for limit, (_, value) in stored.items()
            if value
        }
        return stored

    def check(self, snapshot: Snapshot) -> None:
        stored, active, running = self.read(snapshot), set(), set()
        for name, key in snapshot.messages:
            job, is_classified = self.model.jobs[name], self.store.keys.parse_jobs(key)
            limit = LimitId.for_tenant(job.queue, job.tenant or "")
            if job.state in (State.RESERVED, State.ACKED_EARLY):
                running.add(limit)
            elif is_classified:
                active.add(limit)
                if (
                    job.tenant
                    and job.concurrency
                    and job.is_new
                    and not (job.is_migrated or job.trailer)
                ) and self.model.options[job.queue].concurrency_header:
                    assert limit in stored, f"the limit of {job} is missing"
                    assert stored[limit][0] >= job.sent_at, f"{job} is newer than its limit"
        self._queues = {
            each for each in self._queues if self.model.options[each].concurrency_header
        }
        for queue in {str(limit.queue) for limit in stored} - self._queues:
            self._queues.add(queue)
            self._early_tenants |= {each for each in self._running | running if each.queue == queue}
        self._running = running
        for limit, (time, value) in stored.items():
            # A message that has come due counts as a millisecond older.
            assert any(
                value == each and time in (0, sent_at, sent_at - 1)
                for sent_at, each in self._published[limit.name]
            ), f"no message has given {limit} the limit {value!r} at {time}"
        if idle := stored.keys() - active - running:
            assert idle <= self._early_tenants, f"{idle} have a limit, but no job"
            self.store.maintain_queues([QueueSpec(str(limit.queue)) for limit in idle])
            assert not idle & self.read().keys(), f"the limits of {idle} were not swept"
