"""The options of a queue, and the rules of limits."""

from __future__ import annotations

import json
import math
from collections.abc import Mapping
from dataclasses import dataclass, field, fields
from enum import IntEnum
from typing import Any, NamedTuple

from celery_strategies.settings import LimitRule

#: For how long a queue's next job must wait behind queues of a better rank until the queue counts as starving.
STARVATION_SECONDS = 60
STARVATION_REMEDY = (
    "Start a worker with -P strategies -Q {queue}, add slots, "
    "or use --strategy least_busy and give these queues the same rank or none"
)
#: The end time of a pause that lasts until it is resumed.
INDEFINITELY = 9_999_999_999_999


class Backlog(NamedTuple):
    """The jobs that wait in a queue, or those of one tenant. Running and failed jobs are not among them.

    Attributes:
        queued: The jobs that wait for a slot, a limit, the end of a pause, or an earlier job of their sequence. A job
            with an ETA is one of them until a worker has set it aside.
        scheduled: The jobs that wait for their ETA or their retry, or are debounced.
        unclassified: For a tenant, the jobs that were not looked at, and so may be anybody's. It is 0 unless over 1,000
            messages, or 1 MB of them, wait for a worker to classify them by tenant. In a queue that is excluded from
            fair share, it also has the jobs that are scheduled or throttled.
    """

    queued: int
    scheduled: int
    unclassified: int = 0

    @property
    def total(self) -> int:
        """The queued and the scheduled jobs."""
        return self.queued + self.scheduled


class TaskLimit(NamedTuple):
    """A limit that a job must acquire before it starts."""

    name: str
    rule: LimitRule
    #: Whether the rate is multiplied by the number of the queue's consumers, as for Celery's ``rate_limit``.
    per_worker: bool = False
    #: The run time after which a job stops counting toward the concurrency; 0 for never.
    duration_ms: float = 0
    #: How many units of the rate the job uses. None for a limit without costs, where that is 1.
    cost: float | None = None
    #: The highest cost that the job may have or settle.
    max_cost: float = math.inf

    @property
    def is_keyed(self) -> bool:
        """Whether the name ends with a key, as in ``sync[acme]``."""
        return self.name.endswith("]")

    @property
    def is_lock(self) -> bool:
        """Whether the task relies on running alone."""
        return self.rule.concurrency == 1


class Admission(IntEnum):
    """Whether a job has acquired its task limits."""

    #: The reservation has ended, and the job is throttled in Redis.
    REFUSED = 0
    ADMITTED = 1
    #: The job may start, but has not kept one of its locks since an earlier run, if it had one.
    WITH_NEW_LOCK = 2


def serialize_rule(rule: LimitRule) -> dict[str, float]:
    """Return the fields of a rule that differ from their defaults, as the scripts expect them."""
    defaults = LimitRule._field_defaults
    return {name: value for name, value in rule._asdict().items() if value != defaults[name]}


def parse_rule(stored: Mapping[str, Any]) -> LimitRule:
    """Return the rule in a JSON object, to which a script may have added fields."""
    return LimitRule(**{name: stored[name] for name in LimitRule._fields if name in stored})


@dataclass(frozen=True)
class QueueOptions:
    """How jobs are fetched from a queue. Stored in Redis, so that all workers apply the same options."""

    #: The header that names a job's tenant or group. None turns fair share off.
    tenant_header: str | None = None
    weight_header: str | None = None
    #: Whether tenants share run time rather than the number of jobs.
    share_by_time: bool = False
    #: Whether tenants are FIFO groups, whose jobs keep their order across retries.
    ordered: bool = False
    #: Whether the queue has a single active consumer, which runs one job at a time.
    single_active: bool = False
    #: Whether an ordered sequence waits for an operator when one of its jobs has failed.
    stop_at_failure: bool = False
    queue_limit: LimitRule | None = None
    #: The rules of overall limits, which count a tenant's jobs in all queues.
    tenant_limits: Mapping[str, LimitRule] = field(default_factory=dict)
    #: The rule for each tenant, in the parts that its entry in ``tenant_limits`` does not name.
    tenant_default_limit: LimitRule | None = None
    #: An operator's rule for each tenant's jobs in this queue. Only scripts set this field.
    tenant_default_override: LimitRule | None = None
    #: Whether the queue or a tenant in it has ever had a limit or a pause. Only scripts set this field.
    has_limits: bool = False
    #: The header with a tenant's concurrency limit.
    concurrency_header: str | None = None
    #: Whether any overall limit has a plan, an override or a pause. Only scripts set this field.
    has_tenant_rules: bool = False

    @property
    def may_have_limits(self) -> bool:
        """False if neither the queue nor any tenant has a limit, so that none need be read."""
        return bool(
            self.has_limits
            or self.has_tenant_rules
            or self.tenant_limits
            or self.tenant_default_limit
        )

    def encode(self) -> str:
        """Return the options that are set, as JSON."""
        options = {
            name: serialize_rule(value) if isinstance(value, LimitRule) else value
            for name, value in vars(self).items()
        }
        options["tenant_limits"] = {
            tenant: serialize_rule(rule) for tenant, rule in self.tenant_limits.items()
        }
        return json.dumps({name: value for name, value in options.items() if value}, sort_keys=True)

    @classmethod
    def parse(cls, text: str | bytes) -> QueueOptions:
        """Parse options as stored in Redis."""
        options = parse_known_fields(cls, text)
        for name in ("queue_limit", "tenant_default_limit", "tenant_default_override"):
            if name in options:
                options[name] = parse_rule(options[name])
        options["tenant_limits"] = {
            tenant: parse_rule(rule) for tenant, rule in options.get("tenant_limits", {}).items()
        }
        return cls(**options)


def parse_known_fields(cls: type[Any], text: str | bytes) -> dict[str, Any]:
    """Parse a JSON object, without the fields that a newer version has added during a rolling deploy."""
    stored = json.loads(text)
    return {known.name: stored[known.name] for known in fields(cls) if known.name in stored}
