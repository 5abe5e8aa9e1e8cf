"""Values that Python and the Lua scripts exchange, each with its one encoder and parser.

``lua/lib/ids.lua`` has the Lua side of the identifier encodings.
"""

from __future__ import annotations

import json
import re
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, field, fields
from enum import Enum
from typing import Any, Literal, NamedTuple, TypeAlias, cast

from kombu.utils import json as kombu_json

from celery_strategies.broker.constants import (
    BROADCAST_PREFIX,
    ID_SEPARATOR,
    LAST_PRIORITY,
    MARKER_BYTE,
    MARKER_FIELD,
    RETENTION_MAX_AGE,
    RETENTION_MAX_BYTES,
    RETENTION_MAX_JOBS,
    SEQUENCE_HEADER,
)
from celery_strategies.settings import (
    ALL_TENANTS,
    DEFAULT_PRIORITY_STEPS,
    MIN_HEARTBEAT_INTERVAL,
    LimitRule,
)

#: Every priority that Kombu supports, highest first.
ALL_PRIORITIES = tuple(range(LAST_PRIORITY + 1))
_PAUSE_PREFIX = "pause of "
#: For how long a queue's next job must wait behind queues of a better rank until the queue counts as starving.
STARVATION_SECONDS = 60
STARVATION_REMEDY = "Start a worker with -Q {queue}, add slots, or use --strategy round_robin"

#: A decoded Kombu message: ``body``, ``headers``, ``properties``, ``content-type``, ``content-encoding``.
Envelope: TypeAlias = dict[str, Any]
#: What a limit applies to. ``tenants`` is the rule for each tenant of a queue that has no rule of its own.
#: ``retry`` delays the first job of an ordered sequence. ``everywhere`` is the pause of a tenant in all queues.
LimitScope: TypeAlias = Literal["task", "queue", "tenant", "tenants", "retry", "everywhere"]
#: The end time of a pause that lasts until it is resumed.
INDEFINITELY = 9_999_999_999_999


def decode_envelope(raw: bytes) -> Any:
    """Decode a stored message as Kombu does, which restores UUIDs, dates and other typed values in its headers.

    Raises:
        Exception: ValueError for invalid JSON, or whatever the decoder of a typed value raises.
    """
    # Kombu's decoder takes twice as long, and few messages need it.
    return kombu_json.loads(raw) if b'"__type__"' in raw else json.loads(raw)


class QueueSpec(NamedTuple):
    """A queue, and the priorities whose lists a worker consumes, highest first."""

    name: str
    priorities: tuple[int, ...] = DEFAULT_PRIORITY_STEPS


def get_broadcast_queue(worker_id: str) -> QueueSpec:
    """Return the queue that holds one worker's copies of broadcast messages."""
    return QueueSpec(BROADCAST_PREFIX + worker_id, (0,))


def is_broadcast_queue(name: str) -> bool:
    """Return whether a queue is a result of :func:`get_broadcast_queue`."""
    return name.startswith(BROADCAST_PREFIX)


class DeliveryTag(NamedTuple):
    """Identify one delivery of a message to one slot."""

    worker_id: str
    slot: int
    #: Unix time of the fetch in microseconds, by the Redis clock.
    fetched_at_us: int

    def encode(self) -> str:
        """Return the tag as stored in Kombu's ``unacked`` hash."""
        return f"{self.worker_id}:{self.slot}:{self.fetched_at_us}"

    @classmethod
    def parse(cls, text: str) -> DeliveryTag:
        """Parse the result of :meth:`encode`.

        Raises:
            ValueError: The tag has another format, as those of stock workers do.
        """
        worker_id, slot, fetched_at_us = text.rsplit(":", 2)
        return cls(worker_id, int(slot), int(fetched_at_us))


class LimitId(NamedTuple):
    """Identify a limit. Build one with a ``for_*`` class method."""

    scope: LimitScope
    #: None for a limit that spans all queues, such as that of a task.
    queue: str | None = None
    #: The name of the task limit or of the tenant.
    name: str | None = None

    @classmethod
    def for_task(cls, name: str) -> LimitId:
        """Identify a limit that ``@limit``, ``rate_limit`` or the settings put on tasks."""
        return cls("task", name=name)

    @classmethod
    def for_task_pause(cls, task: str) -> LimitId:
        """Identify the limit that stores the pause of a task."""
        return cls.for_task(_PAUSE_PREFIX + task)

    @property
    def paused_task(self) -> str | None:
        """The task, if this is a result of :meth:`for_task_pause`."""
        name = self.name or ""
        is_pause = self.scope == "task" and name.startswith(_PAUSE_PREFIX)
        return name.removeprefix(_PAUSE_PREFIX) if is_pause else None

    @classmethod
    def for_queue(cls, queue: str) -> LimitId:
        """Identify the limit of a whole queue."""
        return cls("queue", queue)

    @classmethod
    def for_tenant(cls, queue: str, tenant: str) -> LimitId:
        """Identify the limit of one tenant or group in a queue."""
        return cls("tenant", queue, tenant)

    @classmethod
    def for_tenant_pause(cls, tenant: str) -> LimitId:
        """Identify the pause of a tenant in all queues. Redis keeps it in ``paused_tenants``, not under this id."""
        return cls("everywhere", name=tenant)

    @classmethod
    def for_selection(cls, queue: str, tenant: str | None) -> LimitId:
        """Identify the limit that a user selected: of the queue (None), of every tenant (``*``), or of one."""
        if tenant is None:
            return cls.for_queue(queue)
        return cls("tenants", queue) if tenant == ALL_TENANTS else cls.for_tenant(queue, tenant)

    def encode(self) -> str:
        """Return the identifier as used in Redis, such as ``task:crm`` or ``queue:emails``."""
        parts = [part for part in (self.queue, self.name) if part is not None]
        return f"{self.scope}:{ID_SEPARATOR.join(parts)}"

    @classmethod
    def parse(cls, text: str) -> LimitId:
        """Parse the result of :meth:`encode`."""
        scope, _, target = text.partition(":")
        if scope == "task":
            return cls.for_task(target)
        parts = target.rsplit(ID_SEPARATOR, 1) if scope in ("tenant", "retry") else [target]
        return cls(cast("LimitScope", scope), *parts)


class SubqueueId(NamedTuple):
    """Identify a subqueue: a FIFO list of one tenant's jobs within one priority of a queue."""

    #: None for jobs without a tenant.
    tenant: str | None = None
    #: The task limit that throttles these jobs. Throttled jobs have their own subqueue so that they block no others.
    limit: LimitId | None = None

    def encode(self) -> str:
        """Return the identifier as used in Redis."""
        tenant = self.tenant or ""
        return tenant + ID_SEPARATOR + self.limit.encode() if self.limit else tenant

    @classmethod
    def parse(cls, text: str) -> SubqueueId:
        """Parse the result of :meth:`encode`."""
        tenant, _, limit = text.partition(ID_SEPARATOR)
        return cls(tenant or None, LimitId.parse(limit) if limit else None)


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

    @property
    def is_keyed(self) -> bool:
        """Whether the name ends with a key, as in ``sync[acme]``."""
        return self.name.endswith("]")


#: Until when a job holds its key. A debounced job holds it until it starts, and later calls replace its message.
UniqueMode: TypeAlias = Literal["start", "end", "debounce"]


class UniqueMarker(NamedTuple):
    """The last field of a unique or debounced job's envelope. See ``lua/lib/unique.lua``."""

    #: A hexadecimal digest.
    key: str
    #: Tells this message from all others with the same key, and from its own retries.
    token: str
    mode: UniqueMode

    def encode(self) -> str:
        """Return the marker as it is in the envelope."""
        return " ".join(self)

    @staticmethod
    def may_be_in(raw: bytes) -> bool:
        """Return whether a serialized message ends like one with a marker. Any other ends with two braces."""
        return len(raw) > 1 and raw[-2] == MARKER_BYTE

    @classmethod
    def from_envelope(cls, envelope: Envelope) -> UniqueMarker | None:
        """Return the marker of a message, if it has a valid one."""
        if (text := envelope.get(MARKER_FIELD)) is None:
            return None
        match = isinstance(text, str) and re.fullmatch(r"(\w+) (\w+) (start|end|debounce)", text)
        return cls(match[1], match[2], cast("UniqueMode", match[3])) if match else None


def serialize_rule(rule: LimitRule) -> dict[str, float]:
    """Return the fields of a rule that differ from their defaults, as the scripts expect them."""
    defaults = LimitRule._field_defaults
    return {name: value for name, value in rule._asdict().items() if value != defaults[name]}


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
    queue_limit: LimitRule | None = None
    tenant_limits: Mapping[str, LimitRule] = field(default_factory=dict)
    #: The rule for each tenant that is not in ``tenant_limits``.
    tenant_default_limit: LimitRule | None = None
    #: An operator's replacement for ``tenant_default_limit``. Only scripts set this field.
    tenant_default_override: LimitRule | None = None
    #: Whether the queue or a tenant has ever had a limit or a pause. Only scripts set this field.
    has_limits: bool = False
    #: The header with a tenant's concurrency limit.
    concurrency_header: str | None = None
    #: Whether a message of the queue has ever had that header. Only scripts set this field.
    has_header_limits: bool = False
    #: Whether a message of the queue has ever had a weight other than 1. Only scripts set this field.
    has_weights: bool = False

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
        options = _parse_known_fields(cls, text)
        for name in ("queue_limit", "tenant_default_limit", "tenant_default_override"):
            if name in options:
                options[name] = LimitRule(**options[name])
        options["tenant_limits"] = {
            tenant: LimitRule(**rule) for tenant, rule in options.get("tenant_limits", {}).items()
        }
        return cls(**options)


#: The header that numbers the jobs of a debounce key in the order of their calls. A retry inherits it.
GENERATION_HEADER = "x-strategies-generation"
#: The message property with the Unix time at which a job first raised ``Backoff``.
BACKOFF_SINCE_PROPERTY = "backoff_since"


def with_sequence_header(
    headers: Mapping[str, Any] | None, sequence_id: str | None
) -> dict[str, Any]:
    """Return a copy of *headers* with the sequence header set to *sequence_id*.

    None removes the header, because a retry would otherwise inherit the previous value.
    """
    others = {name: value for name, value in (headers or {}).items() if name != SEQUENCE_HEADER}
    return {**others, SEQUENCE_HEADER: sequence_id} if sequence_id else others


class Reservation(NamedTuple):
    """The one message that a slot holds, as a fetch returns it."""

    tag: DeliveryTag
    queue: str
    #: The message as published; None if the job was acked early, or if a stock worker has restored it.
    message: bytes | None
    #: Set if the queue has a single active consumer.
    fencing_token: int | None
    #: The task limit that the job waited for, and that the fetch has acquired.
    throttled_by: LimitId | None
    #: The ordered sequence in which the job is first, if any: a group, or a queue with a single active consumer.
    sequence_id: str | None
    #: The names of the tasks that may be paused, encoded as UTF-8.
    paused_tasks: Sequence[bytes] = ()
    #: The tenant or group, if the queue classifies its jobs and the job has one.
    tenant: str | None = None


class ReservationRecord(NamedTuple):
    """A reservation as stored in its worker's hash. See ``lua/lib/reservations.lua``."""

    tag: DeliveryTag
    queue: str
    tenant: str | None
    #: The limits that count the job as running.
    limits: tuple[LimitId, ...]
    priority: int

    @classmethod
    def parse(cls, text: str | bytes) -> ReservationRecord:
        """Parse the value of a slot's field."""
        # A tenant from a foreign producer need not be valid UTF-8.
        record = json.loads(text.decode(errors="replace") if isinstance(text, bytes) else text)
        return cls(
            DeliveryTag.parse(record["tag"]),
            record["queue"],
            SubqueueId.parse(record.get("subqueue", "")).tenant,
            tuple(map(LimitId.parse, record.get("limits", ()))),
            int(record["priority"]),
        )


def parse_scheduled_entry(entry: bytes) -> tuple[int, bytes]:
    """Return the priority and the message in a member of a queue's ``scheduled`` set, as ``scheduled.lua`` does."""
    match = re.match(rb"\S+ (\d) ", entry)
    return (int(match[1]), entry[match.end() :]) if match else (0, entry)


class RequeueReason(Enum):
    """Why a reserved message returns to its queue. The reason decides the position: see ``lua/requeue.lua``."""

    NOT_STARTED = "not_started"
    REJECTED = "rejected"
    #: By a cold shutdown.
    INTERRUPTED = "interrupted"
    #: A Kombu consumer's callback raised. This counts toward the maximum deliveries, like a crash.
    FAILED = "failed"
    CRASHED = "crashed"


class Placement(Enum):
    """Where a scheduled job goes when it is due."""

    #: Before the backlog of its tenant, or to the end of its ordered sequence.
    FRONT = "front"
    #: Like ``FRONT``, but a job in an ordered sequence stays first in it, and blocks it meanwhile.
    KEEP_POSITION = "keep_position"
    #: To the back of Kombu's list, where stock workers see it.
    KOMBU_LIST = "kombu_list"


class JobProgress(Enum):
    """How far a slot got with a reserved job."""

    NOT_STARTED = "not_started"
    STARTED = "started"
    FINISHED = "finished"


@dataclass(frozen=True)
class WorkerInfo:
    """The description that a worker sends with each heartbeat."""

    name: str
    pid: int = 0
    #: Unix time in seconds. Where workers declare different queue options, the latest start wins.
    started_at: float = 0
    #: None for a Kombu consumer.
    pool: str | None = None
    #: See ``get_strategy_name``.
    strategy: str = "priority"
    consumer_priority: int = 0
    #: The duration of the worker's lease, in seconds.
    stale_after: float = 10
    #: In seconds.
    heartbeat_interval: float = MIN_HEARTBEAT_INTERVAL
    #: In seconds. A standby worker polls once in three intervals.
    polling_interval: float = 1
    #: In rank order.
    queues: tuple[str, ...] = ()
    slots: int = 0
    #: False until a slot has started to fetch.
    ready: bool = False
    #: Whether a shutdown has begun.
    stopping: bool = False

    def encode(self) -> str:
        """Return the description as JSON."""
        return json.dumps(asdict(self))

    @classmethod
    def parse(cls, text: str | bytes) -> WorkerInfo:
        """Parse the result of :meth:`encode`."""
        info = _parse_known_fields(cls, text)
        info["queues"] = tuple(info.get("queues", ()))
        return cls(**info)


@dataclass(frozen=True)
class LockState:
    """The single active consumer locks that a worker holds, and the queues on which the worker is a standby."""

    #: Fencing tokens by queue name.
    held: Mapping[str, int] = field(default_factory=dict)
    standby: tuple[str, ...] = ()


class HeartbeatReply(NamedTuple):
    """What a worker learns from a heartbeat."""

    #: Changes whenever the worker has had to register again.
    lease_id: int
    #: The names, by id, of workers whose lease has expired.
    stale_workers: Mapping[str, str]
    locks: LockState
    #: Seconds until the next heartbeat. The shortest interval if a queue has a single active consumer.
    interval: float
    #: Each of the worker's queues has at least this many consumers.
    peers: int
    #: The most other consumers that any of the worker's queues has.
    competitors: int
    #: Whether the worker's reservations must be refreshed before that is next due.
    needs_refresh: bool
    #: Log lines about damaged and foreign keys that scripts have recently met.
    problems: list[str]
    #: The queues whose options have changed, and for which the worker must call ``unblock_tenants``.
    queues_to_unblock: list[str]


class PendingWork(NamedTuple):
    """Whether any of a worker's queues has work that no wakeup announces."""

    #: Jobs that wait for their ETA, or for a rate or a pause.
    has_timers: bool
    #: Dead letters that have not taken Celery's failure path.
    has_unreported_failures: bool
    #: Jobs in subqueues.
    has_classified_jobs: bool
    #: Messages in Kombu's lists, in a queue with tenants.
    has_unclassified_jobs: bool


class FailureCause(Enum):
    """Why a job became a dead letter. The cause decides the exception on Celery's failure path."""

    WORKER_LOST = "worker_lost"
    NOT_REGISTERED = "not_registered"
    #: The message cannot be decoded, or is not a valid task.
    INVALID = "invalid"
    #: An exception outside the task, for example in the result backend or in the key function of a limit.
    ERROR = "error"
    #: Celery has already taken its failure path.
    REPORTED = "reported"


class Failure(NamedTuple):
    """A dead letter that a slot has claimed, to take Celery's failure path for it."""

    queue: str
    entry_id: str
    message: bytes
    reason: str
    cause: FailureCause
    #: Starts at 1.
    attempt: int
    #: Whether the job had started.
    started: bool


class RaisedError(NamedTuple):
    """The exception with which a job has failed."""

    #: The name of its class.
    name: str
    message: str
    traceback: str


class Retention(NamedTuple):
    """How many failed jobs each queue keeps. Only jobs that have run count, and the oldest are dropped first.

    Attributes:
        max_jobs: The number of jobs. 0 keeps none.
        max_bytes: The total size of their messages, reasons and tracebacks.
        max_age: Seconds since a job has failed.
    """

    max_jobs: int = RETENTION_MAX_JOBS
    max_bytes: int = RETENTION_MAX_BYTES
    max_age: int = RETENTION_MAX_AGE


class RecoveredJobs(NamedTuple):
    """How many of an unregistered worker's jobs were requeued, and how many became dead letters."""

    requeued: int
    dead_letters: int

    @classmethod
    def add_up(cls, batches: Sequence[RecoveredJobs]) -> RecoveredJobs:
        """Return the total of several batches."""
        return cls(
            sum(batch.requeued for batch in batches), sum(batch.dead_letters for batch in batches)
        )


def _parse_known_fields(cls: type[QueueOptions | WorkerInfo], text: str | bytes) -> dict[str, Any]:
    """Parse a JSON object, without the fields that a newer version has added during a rolling deploy."""
    stored = json.loads(text)
    return {known.name: stored[known.name] for known in fields(cls) if known.name in stored}
