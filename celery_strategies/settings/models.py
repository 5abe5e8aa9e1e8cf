"""Types and defaults of the settings."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, Literal, NamedTuple, get_args

from kombu import Queue

from celery_strategies.errors import invalid_setting

if TYPE_CHECKING:
    from celery_strategies.publishing.tenant import Publication

Strategy = Literal["priority", "round_robin", "max_len", "min_len"]
STRATEGIES: tuple[Strategy, ...] = get_args(Strategy)

PoolName = Literal["prefork", "threads", "solo", "asyncio", "gevent", "eventlet"]

#: Import path of the pool class for each value of ``strategies_pool``.
POOLS = {
    "prefork": "celery_strategies.pools.prefork:ProcessPool",
    "threads": "celery_strategies.pools.threads:ThreadPool",
    "solo": "celery_strategies.pools.solo:SoloPool",
    "asyncio": "celery_strategies.pools.asyncio:AsyncPool",
    "gevent": "celery_strategies.pools.gevent:GeventPool",
    "eventlet": "celery_strategies.pools.eventlet:EventletPool",
}

#: Kombu's default ``priority_steps``. Each step is a separate Redis list.
DEFAULT_PRIORITY_STEPS = (0, 3, 6, 9)

#: Kombu clamps priorities to the range 0 to 9.
MAX_PRIORITY_LEVELS = 10

#: The wildcard that users write for the default limit of a queue's tenants.
ALL_TENANTS = "*"


class LimitRule(NamedTuple):
    """A concurrency limit, a rate limit, or both.

    Attributes:
        concurrency: Maximum number of running jobs, or None for no concurrency limit.
        interval_ms: Average milliseconds between job starts, or 0 for no rate limit.
        burst: Number of jobs that may start together after an idle period.
    """

    concurrency: int | None = None
    interval_ms: float = 0
    burst: int = 1


@dataclass(frozen=True)
class LimitSettings:
    """The parsed value of ``strategies_limits``.

    Attributes:
        tasks: Rules by task name, or by the ``name`` passed to ``@limit``.
        tenants: Rules by tenant name, excluding the ``"*"`` entry.
        queues: Rules by queue name.
        tenant_default: The ``"*"`` entry, which applies to each tenant not in ``tenants``.
    """

    tasks: Mapping[str, LimitRule] = field(default_factory=dict)
    tenants: Mapping[str, LimitRule] = field(default_factory=dict)
    queues: Mapping[str, LimitRule] = field(default_factory=dict)
    tenant_default: LimitRule | None = None


@dataclass(frozen=True)
class Settings:
    """Validated settings, named without their ``strategies_`` prefix.

    The attribute docstrings are published as the settings reference.
    """

    strategy: Strategy = "priority"
    """How a worker chooses the queue to fetch from: the first non-empty queue by rank (`priority`),
    each queue in turn (`round_robin`), the longest queue (`max_len`) or the shortest non-empty
    queue (`min_len`)."""

    ranks: Mapping[str, int] = field(default_factory=dict)
    """The order of the queues, lowest rank first. Queues without a rank come last, in the order
    given to `-Q`. Example: `strategies_ranks = {"alerts": 1, "reports": 2}`."""

    priority_levels: int | Mapping[str, int] | None = None
    """The number of priority levels in a queue; priority 0 is the highest. An integer applies to
    all queues. Use a dict to set it per queue: `strategies_priority_levels = {"reports": 3}`."""

    default_priority: int | None = None
    """The priority of jobs that are published without one. If unset, it is 1 in queues with
    `strategies_priority_levels` and 0 in other queues."""

    pool: PoolName = "prefork"
    """The execution pool of the worker. For `gevent` and `eventlet`, start the worker with
    `-P gevent` or `-P eventlet` instead of `-P strategies`."""

    polling_interval: float = 0.1
    """The number of seconds between checks for new jobs while a worker is idle. Only used if the
    server does not allow `CLIENT TRACKING`; otherwise Redis notifies the worker."""

    single_active_consumer: tuple[str, ...] = ()
    """Queues whose jobs run one at a time, in order. One worker holds the queue's lock, and a
    standby worker takes over if that worker dies.
    Example: `strategies_single_active_consumer = ["ledger"]`."""

    consumer_priority: int = 0
    """The worker stays on standby for a queue while a worker with a higher consumer priority
    consumes that queue."""

    max_deliveries: int = 5
    """The number of times a job's process may die before the job becomes a dead letter. `0` means
    unlimited."""

    stale_after: float = 10.0
    """The length of a worker's lease, in seconds. A worker that sends no heartbeat for this long
    is considered dead, and other workers recover its jobs."""

    fair_share: Callable[[Publication], object] | Literal[True] | None = None
    """Enables fair share. The callable receives a `Publication` and returns the job's tenant, or a
    `(tenant, weight)` pair. It runs inside `.delay()`, so keep it fast. Use `True` instead of a
    callable if producers set the tenant header themselves.
    Example: `strategies_fair_share = "proj.tenancy:get_tenant"`."""

    fair_share_by: Literal["jobs", "time"] = "jobs"
    """The resource that is divided among tenants: job starts (`jobs`) or run time (`time`). With
    `time`, long jobs do not increase a tenant's share."""

    fair_key_header: str = "fair_key"
    """The message header that holds the tenant."""

    fair_weight_header: str = "fair_weight"
    """The message header that holds the tenant's weight. A tenant with weight 3 gets three times
    the share of a tenant with weight 1."""

    event_fair_share: Callable[[str, Any], object] | None = None
    """A callable that receives an event's topic and payload and returns its tenant, in the same
    form as `strategies_fair_share`."""

    limits: LimitSettings = field(default_factory=LimitSettings)
    """Limits for `tasks`, `tenants` and `queues`, enforced across all workers. `to` is the maximum
    number of running jobs, `rate` the number of starts per second, minute or hour, and `burst` the
    number of jobs that may start together. The tenant `*` sets the default for each tenant. Example:
    `strategies_limits = {"tenants": {"*": {"to": 5}}, "queues": {"reports": {"rate": "100/m", "burst": 10}}}`."""

    group_mode: Literal["fifo"] | None = None
    """Set to `fifo` to run the jobs of each group one at a time, in order. Different groups run
    concurrently."""

    group_key: Callable[[Publication], object] | None = None
    """A callable that receives a `Publication` and returns the name of the job's group."""

    group_key_header: str = "group_key"
    """The message header that holds the group."""

    strict: bool = False
    """Whether `.delay()` raises if a setting or header is invalid, or a callable such as
    `strategies_fair_share` fails. By default the error is logged and the job is published without
    that value. Enable it in tests and staging. Workers always refuse to start with an invalid
    setting."""

    def get_priority_levels(self, queue: Queue | str) -> int | None:
        """Return the number of priority levels of a queue.

        In order of precedence, this is the queue's entry in ``strategies_priority_levels``, its
        ``x-max-priority`` plus one (Celery sets that argument from ``task_queue_max_priority``),
        or the number configured for all queues.

        Args:
            queue: The queue or its name. Only a ``Queue`` carries ``x-max-priority``.

        Returns:
            A number from 1 to 10, or None if no levels are configured.

        Raises:
            ImproperlyConfigured: The queue's ``x-max-priority`` is invalid.
        """
        name = queue if isinstance(queue, str) else queue.name
        if isinstance(self.priority_levels, Mapping) and name in self.priority_levels:
            return self.priority_levels[name]
        if isinstance(queue, Queue) and (max_priority := _get_max_priority(queue)) is not None:
            return min(max_priority + 1, MAX_PRIORITY_LEVELS)
        return self.priority_levels if isinstance(self.priority_levels, int) else None

    def get_priority_steps(
        self, queue: Queue | str, steps: Iterable[int] | None = None
    ) -> tuple[int, ...]:
        """Return the priorities whose Redis lists a worker consumes for a queue.

        The transport's steps are always included, because their lists hold messages from stock
        producers and messages published before the levels were configured.

        Args:
            queue: The queue or its name. Only a ``Queue`` carries ``x-max-priority``.
            steps: The transport's ``priority_steps``, or None for Kombu's default.

        Returns:
            The priorities, highest (0) first.

        Raises:
            ImproperlyConfigured: The queue's ``x-max-priority`` is invalid.
        """
        levels = self.get_priority_levels(queue) or 0
        transport_steps = DEFAULT_PRIORITY_STEPS if steps is None else steps
        return (*range(levels), *(step for step in sorted(transport_steps) if step >= levels))


def _get_max_priority(queue: Queue) -> int | None:
    """Return the validated ``x-max-priority`` of a queue, or None if it has none."""
    value: object = (queue.queue_arguments or {}).get("x-max-priority")
    if value is None:
        value = getattr(queue, "max_priority", None)
    if value is None or (isinstance(value, int) and not isinstance(value, bool) and value >= 0):
        return value
    setting = f"x-max-priority of queue {queue.name!r}"
    raise invalid_setting(setting, value, "must be an integer of at least 0")
