"""Pause, resume, and set a limit, a weight or the retention, with the checks and the answer of each.

``Client``, and so the commands and the dashboard, and remote control all come here. No door has a rule of its own.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext, suppress
from dataclasses import dataclass
from datetime import timedelta
from typing import Any

from celery import Celery

from celery_strategies.admin.collect.read import collect_snapshot
from celery_strategies.admin.connection import import_task_names
from celery_strategies.admin.formatting import build_command, format_pause
from celery_strategies.admin.limit_overrides import Override
from celery_strategies.admin.models import Change
from celery_strategies.admin.targets import (
    check_resumed,
    check_tenant,
    find_stores,
    reject_wildcard,
)
from celery_strategies.broker.connection import REDIS_ERRORS, ConnectFailed, ResponseError
from celery_strategies.broker.constants import MAX_WEIGHT, MIN_WEIGHT
from celery_strategies.broker.models.ids import Target, parse_name
from celery_strategies.broker.operations import queries
from celery_strategies.broker.operations.limits import get_limits
from celery_strategies.broker.partitions import PartitionStore
from celery_strategies.errors import StrategiesError, truncate_line
from celery_strategies.utils import is_number, to_seconds

#: What each action of the audit log changes.
SUBJECTS = {
    "pause": "pause",
    "resume": "pause",
    "set limit": "limit",
    "set weight": "weight",
    "set retention": "retention",
}


class PartialChangeError(StrategiesError):
    """A change has failed in some partitions of a cluster."""

    #: The partitions in which it has nevertheless succeeded.
    changed_partitions: Sequence[str] = ()


@dataclass(frozen=True)
class Controls:
    """An operator's changes. The methods of ``Client`` describe them. *names* are the arguments that name a target."""

    app: Celery
    store: PartitionStore
    #: Adds an action and its details to the audit log.
    record: Callable[[str, Mapping[str, object]], object]
    #: Of the worker that has received the change by remote control, as all others may have.
    worker_id: str | None = None

    def pause(self, names: Mapping[str, object], duration: Any = None) -> Change:
        """Stop starting the jobs of a target."""
        target, seconds = Target.parse(names), to_seconds(duration)
        until_ms = queries.get_pause_end(self.store, seconds)
        with self._despite_outages():
            self.store.partitions.record()  # For resume(), in case the mapping changes.
        stores = find_stores(self.app, self.store, target)
        reject_wildcard(stores, target)
        details = {**target._asdict(), "duration": seconds}
        self._apply("pause", details, stores, lambda store: store.pause(target.pause_id, until_ms))
        return Change(
            f"{target.describe()} is {format_pause(until_ms / 1000)}",
            check_tenant(self.app, stores, target),
        )

    def resume(self, names: Mapping[str, object]) -> Change:
        """End the pause of a target."""
        queue, tenant, _ = target = Target.parse(names)
        stores = find_stores(self.app, self.store, target, is_undo=True)
        now = self.store.get_time()
        paused = set[str | None]()  # The queues in which the target is paused. None stands for all.
        for store in stores:
            with self._despite_outages():
                queues = (None, *queries.get_queue_options(store)) if tenant else (queue,)
                ids = [target._replace(queue=queue_name).pause_id for queue_name in queues]
                limits = get_limits(store, ids, now).values()
                paused.update(limit.id.queue for limit in limits if limit.is_suspended)
        if queue and None in paused:
            raise StrategiesError(
                f"{tenant} is paused in all queues, so it cannot be resumed in {queue} alone. "
                f"End that pause first, with `{build_command('resume', tenant=tenant)}`"
            )
        self._apply("resume", target._asdict(), stores, lambda store: store.resume(target.pause_id))
        result = "resumed" if queue in paused else "was not paused"
        if not queue and (remaining := sorted(filter(None, paused))):
            result += f", but has a separate pause in {', '.join(remaining)}"
        return Change(f"{target.describe()} {result}", check_resumed(self.app, stores, target, now))

    def set_limit(
        self, names: Mapping[str, object], parts: Mapping[str, object], *, reset: bool
    ) -> Change:
        """Override some of ``PARTS`` of a target's limit. *names* may have ``each_tenant``."""
        target = Target.parse_for_limit(**names)
        if reset == bool(parts) or None in parts.values():
            raise ValueError("specify either a value for to, rate or burst, or reset=True")
        override = Override.parse(self.app, target, parts)
        if target.task:
            import_task_names(self.app)  # Their routes and limits decide.
        override.validate(self.store)
        stores = find_stores(self.app, self.store, target, is_limit=True, is_undo=reset)
        details = {**target._asdict(), **(parts or {"reset": True})}
        self._apply(
            "set limit", details, stores, lambda store: override.apply(store, self.worker_id)
        )
        return Change(override.describe(stores[0]), check_tenant(self.app, stores, target))

    def set_weight(
        self, names: Mapping[str, object], weight: float | None, *, reset: bool
    ) -> Change:
        """Override a tenant's weight in a queue."""
        if reset != (weight is None):
            raise ValueError("specify either a weight or reset=True")
        queue, tenant = (parse_name(kind, names[kind]) for kind in ("queue", "tenant"))
        target = Target(queue, tenant)
        if weight is not None and not (is_number(weight) and MIN_WEIGHT <= weight <= MAX_WEIGHT):
            raise ValueError(
                f"the weight must be a number from {MIN_WEIGHT:f} to {MAX_WEIGHT:.0f}. To stop a tenant, use `pause`"
            )
        stores = find_stores(self.app, self.store, target, is_undo=reset)
        if weight is not None:
            reject_wildcard(stores, target)
        details = {**target._asdict(), "weight": weight, "reset": reset}
        self._apply(
            "set weight", details, stores, lambda store: store.set_weight(queue, tenant, weight)
        )
        result = "its default weight" if weight is None else f"weight {weight:g}"
        return Change(f"{target.describe()} has {result}", check_tenant(self.app, stores, target))

    def set_retention(self, limits: Mapping[str, Any]) -> None:
        """Change some of the limits of ``Retention``."""
        changes = dict(limits)
        if not changes:
            raise ValueError("specify a limit to change: max_jobs, max_bytes or max_age")
        max_age = changes.get("max_age")
        if isinstance(max_age, float | timedelta) and 0 <= to_seconds(max_age) < math.inf:
            changes["max_age"] = math.ceil(to_seconds(max_age))
        for name, value in changes.items():
            if name == "max_bytes" and value is None:
                continue
            if isinstance(value, bool) or not isinstance(value, int) or not 0 <= value <= 10**15:
                raise ValueError(f"{name} = {value!r}: must be an integer from 0 to 10**15")
        snapshot = collect_snapshot(self.app, self.store)
        retention = snapshot.retention._replace(**changes)
        self._apply(
            "set retention",
            retention._asdict(),
            self.store.partitions.get_all(),
            lambda store: store.set_retention(retention, snapshot.queues),
        )

    def _despite_outages(self) -> AbstractContextManager[None]:
        """Ignore a partition that is down. The change goes on in the others, and its error names that partition."""
        return suppress(*REDIS_ERRORS) if self.store.partition else nullcontext()

    def _apply(
        self,
        action: str,
        details: Mapping[str, object],
        stores: Sequence[PartitionStore],
        change: Callable[[PartitionStore], object],
    ) -> None:
        """Make a change in each partition, and record it. Raise PartialChangeError if it has failed in some."""
        changed, errors = [], []
        # The caller's own partition goes first, since each one that is down takes a timeout.
        for store in sorted(stores, key=lambda candidate: candidate is not self.store):
            try:
                change(store)
            except REDIS_ERRORS as error:
                if store.partition is None:
                    raise
                # A stalled server runs the command when it resumes.
                is_certain = isinstance(error, ConnectFailed | ResponseError)
                verb = "has not" if is_certain else "may not have"
                errors.append(
                    f"the {SUBJECTS[action]} {verb} changed in partition {store.partition}: {error}"
                )
            else:
                changed.append(str(store.partition))
        if not errors:
            self.record(action, details)
            return
        failure = PartialChangeError("; ".join(errors))
        failure.changed_partitions = sorted(changed)
        with suppress(*REDIS_ERRORS):
            self.record(
                action,
                {
                    **details,
                    "error": truncate_line(str(failure)),
                    "changed_partitions": sorted(changed),
                },
            )
        raise failure
