"""The part of the simulation that checks which plan Redis has for each tenant."""

from __future__ import annotations

import json
from collections import defaultdict
from typing import Any

from celery_strategies.broker.constants import SENT_AT_HEADER
from celery_strategies.broker.models.queues import parse_rule
from celery_strategies.settings import LimitRule, parse_concurrency
from tests.broker.model import Job, Model
from tests.broker.simulated_store import SimulatedStore, Snapshot
from tests.support.records import parse_subqueue_key


class Plans:
    """Give the model the stored limits, and check that each is the newest."""

    def __init__(self, model: Model, store: SimulatedStore) -> None:
        self.model, self.store = model, store
        #: The time and the concurrency of all messages so far, by tenant.
        self._published = defaultdict[str | None, set[tuple[int, LimitRule]]](set)
        self._is_used = False
        #: The tenants with several plans whose messages were just classified. One call may have gone there and back.
        self.unsettled: set[str] = set()

    def add_headers(self, job: Job, headers: dict[str, Any]) -> None:
        """Complete the headers of a message that is being published."""
        job.sent_at = self.model.now
        headers.update({"fair_concurrency": job.concurrency, SENT_AT_HEADER: job.sent_at / 1000})
        if job.concurrency:
            rule = (
                LimitRule() if job.concurrency == "default" else parse_concurrency(job.concurrency)
            )
            self._published[job.tenant_header].add((job.sent_at, rule))
        self._is_used |= job.concurrency is not None

    def read(self, snapshot: Snapshot | None = None) -> dict[str, int]:
        """Update the model, and return the time of each stored plan."""
        entries = (snapshot or self.store.take_snapshot()).plans if self._is_used else {}
        stored = {name: json.loads(entry) for name, entry in entries.items() if name}
        assert stored.keys() >= self.model.plans.keys(), "a plan was forgotten"
        self.model.plans = {name: parse_rule(plan) for name, plan in stored.items()}
        self.unsettled = {
            name
            for name, plan in stored.items()
            if plan["seen_at"] == self.model.now
            and len({rule for _, rule in self._published[name]}) > 1
        }
        return {name: plan["time"] for name, plan in stored.items()}

    def check(self, snapshot: Snapshot) -> None:
        times = self.read(snapshot)
        for name, key in snapshot.messages:
            job = self.model.jobs.get(name)
            if (
                job
                and parse_subqueue_key(key)
                and job.tenant
                and job.concurrency
                and job.is_new
                and not (job.is_migrated or job.claim)
            ) and self.model.options[job.queue].concurrency_header:
                assert job.tenant in times, f"the plan of {job} is missing"
                assert times[job.tenant] >= job.sent_at, f"{job} is newer than its plan"
        for tenant, plan in self.model.plans.items():
            # A message that has come due counts as a millisecond older.
            assert any(
                plan == each and times[tenant] in (0, sent_at, sent_at - 1)
                for sent_at, each in self._published[tenant]
            ), f"no message has given {tenant} {plan} at {times[tenant]}"
