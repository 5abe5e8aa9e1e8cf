"""Enforce ``strategies_max_backlog``: refuse new work for a tenant that has too many jobs waiting in a queue.

Work that was accepted is never cut, so what happens at the limit depends on who publishes:

* Code outside a job, such as a view, is refused.
* A job's own calls pass, unless the job is a fan-out or can resume later. See :meth:`Run.begin_call`.
* Celery's calls pass: retries, later steps, callbacks, errbacks, the bodies of chords, and replacements.

The limit is approximate, so that most publishes cost no call to Redis. A process counts a backlog, and may then publish
1% of the limit before it counts again. It refuses only on a count that it has just made, and never waits for room,
because the caller may hold the slot that the backlog needs.

Each refusal is added to the queue's statistics, unless it makes a resumable job retry. That is how an import waits.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from contextvars import ContextVar
from dataclasses import dataclass, replace
from enum import Enum, auto
from functools import partial, wraps
from itertools import islice
from typing import Any, NamedTuple, TypeAlias

from celery import Celery, Task, canvas, signals
from kombu import Producer
from kombu.exceptions import OperationalError

from celery_strategies.broker.constants import MAX_COUNTED_MESSAGES
from celery_strategies.broker.models.ids import normalize_tenant
from celery_strategies.broker.models.messages import get_section
from celery_strategies.broker.publish import (
    count_refusal,
    get_channel_keys,
    get_partition_prefixes,
    run_script,
)
from celery_strategies.errors import BacklogFullError, ImproperlyConfigured
from celery_strategies.publishing.parents import find_parent
from celery_strategies.publishing.tenant import (
    describe_signature,
    get_tenant_spec,
    parse_tenant_name,
    resolve_headers,
)
from celery_strategies.publishing.validation import logger
from celery_strategies.publishing.workflows import CANVAS_TASKS
from celery_strategies.settings import Settings
from celery_strategies.upstream.app import flush_batch, keep_connection_after, unwrap_app

#: A *fan-out* is a run of a job that has published this many jobs by its own calls. The limit counts them for each
#: backlog. A full Redis concerns all backlogs, so ``worker/execution/writes.py`` counts them in total.
FAN_OUT_JOBS = 100
#: A process publishes at most this share of the limit between two counts of a backlog.
ALLOWANCE_SHARE = 0.01
#: A process, and a run of a job, forget their backlogs when they know this many.
MAX_REMEMBERED = 10_000
#: How many batches of new messages one call may classify, and how many messages a batch has at most.
MAX_BATCHES = 4
BATCH_SIZE = 250


class BacklogId(NamedTuple):
    """The waiting jobs of one tenant in one queue."""

    queue: str
    #: The name as Redis has it.
    tenant: str


#: The number of jobs that a call adds to each limited backlog.
Sizes: TypeAlias = Mapping[BacklogId, int]


class _Stage(Enum):
    """Where a run is among its items."""

    #: The job has not used a checkpoint yet, so nothing is known about its retries.
    NO_ITEMS = auto()
    #: A retry would go on from here.
    ITEM_START = auto()
    #: A retry would repeat a call that has been accepted, because the item has begun or the job would start over.
    WOULD_REPEAT = auto()


class Run:
    """What one run of a job has published by its own calls.

    The calls between two checkpoints of a resumable job are an *item*. A retry repeats the item that was refused, so
    only its first call can be refused. Otherwise the jobs of the earlier calls would be published twice.

    Args:
        is_resumable: Whether a retry of the job would go on from its last checkpoint.
    """

    def __init__(self, *, is_resumable: bool) -> None:
        self.has_ended = False
        self.is_resumable = is_resumable
        #: The last refusal of a resumable job. It is added to the statistics later, unless the job retries.
        self.unreported_refusal: tuple[BacklogLimit, BacklogId] | None = None
        self._stage = _Stage.NO_ITEMS
        #: Whether this run has finished an item.
        self._has_progressed = False
        self._published: dict[BacklogId, int] = {}
        #: The backlogs to which the latest item has added. The next item is expected to add one job to each.
        self._last_item: dict[BacklogId, int] = {}

    def begin_call(self, sizes: Sizes, tenant: str | None, *, is_retry: bool) -> Sizes:
        """Return the backlogs that must have room for a call, each with the number of jobs that must fit.

        The first call of an item also stands for the item's later calls. For example, an import may publish an audit
        job before each row. The audit job is then refused if the tenant's backlog of rows is full.

        Args:
            sizes: What the call publishes.
            tenant: The job's own tenant.
            is_retry: Whether the job has retried.
        """
        if self._stage is _Stage.WOULD_REPEAT:
            return {}
        tenants: set[str | None] = {backlog.tenant for backlog in sizes} or {tenant}
        later = {backlog: 1 for backlog in self._last_item if backlog.tenant in tenants}
        self._last_item = {}
        return {
            backlog: size
            for backlog, size in {**later, **sizes}.items()
            if self._is_fan_out(backlog, size)
            or self._is_import(backlog, tenant, is_retry=is_retry)
        }

    def _is_fan_out(self, backlog: BacklogId, size: int) -> bool:
        """Count each backlog alone, so that one tenant cannot stop a nightly job that publishes for all of them."""
        return self._published.get(backlog, 0) + size > FAN_OUT_JOBS

    def _is_import(self, backlog: BacklogId, tenant: str | None, *, is_retry: bool) -> bool:
        """Return whether a resumable job feeds a backlog. The mail at the end of a long export does not."""
        is_first_call_after_work = self._has_progressed and backlog not in self._published
        if not self.is_resumable or is_first_call_after_work:
            return False
        # A retry that begins with this call has probably been waiting for the backlog.
        return backlog.tenant == tenant or (is_retry and not self._published)

    def record(self, sizes: Sizes) -> None:
        """Count a call that was accepted, even if none of its jobs has a limit."""
        if self._stage is _Stage.ITEM_START:
            self._stage = _Stage.WOULD_REPEAT
        for backlog, size in sizes.items():
            _remember(self._published, backlog, self._published.get(backlog, 0) + size)
            if self._stage is not _Stage.NO_ITEMS:
                _remember(self._last_item, backlog, 1)

    def on_state_read(self) -> None:
        """Note that the job has checkpoints of its own, so that its first item has begun."""
        if self._stage is _Stage.NO_ITEMS:
            self._stage = _Stage.ITEM_START

    def on_loop(self) -> None:
        """Note that the job begins a ``checkpointed`` loop."""
        self._stage = _Stage.ITEM_START

    def on_checkpoint(self) -> None:
        """Note that the job has finished an item."""
        self._stage = _Stage.ITEM_START
        self._has_progressed = True

    def on_state_deleted(self) -> None:
        """Note that a retry would start over. The mail that follows an import must not cause a second import."""
        self._stage = _Stage.WOULD_REPEAT


class _Count(NamedTuple):
    """The size of a backlog."""

    #: The jobs that are certainly the tenant's.
    known: int
    #: The queue's new messages that a later count may show to be the tenant's too.
    in_doubt: int


@dataclass
class _Call:
    """The messages of one call, which are refused together, such as the members of a group."""

    #: The backlogs that were checked beforehand. A task class can still change its job's tenant or queue.
    checked: Collection[BacklogId] = ()
    #: Once one message is published, no other may be refused.
    has_begun: bool = False


#: Set while a task's function runs. A thread with a copy of the context keeps it for longer.
_current_run: ContextVar[Run | None] = ContextVar("current_run", default=None)
_current_call: ContextVar[_Call | None] = ContextVar("current_call", default=None)


def begin_run(task: Task, *, keeps_checkpoints: bool) -> None:
    """Treat the following publishes as a job's own calls.

    Args:
        task: The job's task.
        keeps_checkpoints: Whether a retry gets the job's checkpoint. If it does not, a resumable job is never refused.
            Each of its retries would publish the same first rows again, for ever.
    """
    is_resumable = getattr(task, "resumable", False)
    # A canvas task publishes accepted work, so it is no fan-out, however many jobs that work has.
    if task.name not in CANVAS_TASKS and (keeps_checkpoints or not is_resumable):
        _current_run.set(Run(is_resumable=is_resumable))


def end_run(*, will_retry: bool = False) -> None:
    """Treat the following publishes of the job as Celery's. Unless the job will retry, report its last refusal."""
    if run := _current_run.get():
        run.has_ended = True
        _current_run.set(None)
        if run.unreported_refusal and not will_retry:
            limit, backlog = run.unreported_refusal
            limit.report_refusal(backlog)


def get_run() -> Run | None:
    """Return the run whose function the caller is in, if any."""
    run = _current_run.get()
    return run if run and not run.has_ended else None


@contextmanager
def count_eager_run(task: Task, options: Mapping[str, Any]) -> Iterator[None]:
    """Treat a ``Task.apply()`` outside any job, as in a management command, like a job on a stock worker.

    Inside a job, the task's calls count as that job's. A resumable task is the exception, because its retry would have
    no checkpoint.
    """
    is_part = find_parent() or any(map(options.get, ("link", "chain", "chord")))
    if is_part and not getattr(task, "resumable", False):
        yield
        return
    token = _current_run.set(None)
    begin_run(task, keeps_checkpoints=False)
    try:
        yield
    finally:
        end_run()
        _current_run.reset(token)


def add_runs_to_stock_worker() -> None:
    """Refuse the fan-outs of a stock worker too, as far as their calls can be told from Celery's."""
    signals.task_prerun.connect(_begin_stock_run)
    signals.task_postrun.connect(_end_stock_run)


def _begin_stock_run(task: Task, **_: object) -> None:
    request = task.request
    # No signal comes between the end of the function and the publication of the next steps.
    has_next_steps = request.chain or request.callbacks or request.chord
    if not (request.is_eager or has_next_steps):
        begin_run(task, keeps_checkpoints=False)


def _end_stock_run(task: Task, **_: object) -> None:
    if not task.request.is_eager:
        end_run()


def _continues_accepted_work(fields: Mapping[str, Any]) -> bool:
    """Return whether a publish passes in any case, given the headers of its message or the options of its canvas."""
    if fields.get("retries") or fields.get("replaced_task_nesting"):
        return True
    parent = find_parent()
    if parent is None or parent.has_ended:
        return False
    # Task.add_to_chord() has already raised the size of the job's chord, which would then never end.
    group = fields.get("group") or fields.get("group_id")
    return not get_run() or (group is not None and group == parent.headers.get("group"))


def _remember(numbers: dict[BacklogId, int], backlog: BacklogId, number: int) -> None:
    """Store a number for a backlog, in a dict that stays small among any number of tenants."""
    if len(numbers) >= MAX_REMEMBERED and backlog not in numbers:
        numbers.clear()
    numbers[backlog] = number


class BacklogLimit:
    """The limit of one app, in one process."""

    def __init__(self, app: Celery, settings: Settings) -> None:
        self._app = app
        self._settings = settings
        #: How many more jobs the process may add to each backlog before it counts that again.
        self._allowances: dict[BacklogId, int] = {}

    @contextmanager
    def admit_message(
        self, producer: Producer, fields: Mapping[str, Any], options: Mapping[str, Any]
    ) -> Iterator[None]:
        """Let the block publish one message, or raise BacklogFullError.

        Args:
            producer: The producer that will publish it.
            fields: The message's task id and retries, as in the headers of task protocol 2.
            options: The options of Celery's task sender, with the tenant in ``headers``.
        """
        backlog = self._find_backlog(options, options["headers"])
        call = _current_call.get() or _Call()
        was_begun, call.has_begun = call.has_begun, True
        if backlog in call.checked or _continues_accepted_work(fields):
            yield
            return
        sizes = {backlog: 1} if backlog else {}
        try:
            if not was_begun:
                self._check_call(producer, sizes)
        except BacklogFullError:
            # Celery has already subscribed to the result. AsyncResult.__del__ unsubscribes, so create one and drop it.
            self._app.AsyncResult(fields["id"])
            raise
        yield
        self._record(sizes)

    def admit_signatures(
        self, signatures: Sequence[Any], args: Sequence[object], options: Mapping[str, Any]
    ) -> _Call:
        """Raise BacklogFullError unless all jobs that some signatures publish at once may be published.

        Args:
            signatures: Tasks or canvases. Their later steps do not count, because they do not wait yet.
            args: The positional arguments with which they are called.
            options: The other arguments of ``apply_async``, such as ``kwargs`` and ``queue``.
        """
        if _continues_accepted_work(options) or any(map(_is_replacement, signatures)):
            return _Call(has_begun=True)
        sizes = Counter(
            backlog
            for signature in signatures
            for backlog in self._predict_backlogs(signature, args, options)
        )
        if sizes:
            with self._app.producer_or_acquire(options.get("producer")) as producer:
                self._check_call(producer, sizes)
            self._record(sizes)
        return _Call(checked=sizes)

    def _predict_backlogs(
        self, signature: Any, args: Sequence[object], options: Mapping[str, Any]
    ) -> Iterator[BacklogId]:
        """Yield the limited backlog of each job that a signature publishes when it is called."""
        app = self._app
        signature = canvas.maybe_signature(signature, app)
        if isinstance(signature, canvas.chunks):
            signature = signature.group()
        options = {**signature.options, **options}
        if (members := _get_first_members(signature)) is not None:
            for member in members:
                yield from self._predict_backlogs(member, (*args, *signature.args), options)
            return
        job = describe_signature(app, {**signature, "options": options}, args)
        if not signature.immutable:
            job = replace(job, kwargs={**job.kwargs, **options.get("kwargs", {})})
        task = app.tasks.get(job.task)
        route = {
            name: value
            for name in ("queue", "exchange", "routing_key")
            if (value := options.get(name) or getattr(task, name, None))
        }
        route = app.amqp.router.route(route, job.task, job.args, job.kwargs, task)
        queue = self._find_queue(route)
        if queue and self._settings.get_max_backlog(queue):
            spec = get_tenant_spec(self._settings)
            job = replace(job, queue=queue)
            headers, _ = resolve_headers(spec, job, self._settings, is_retry=False, parent=None)
            if backlog := self._find_backlog(route, headers):
                yield backlog

    def _find_queue(self, route: Mapping[str, Any]) -> str | None:
        """Return the queue that some publish options name, or else a configured one that has their routing key."""
        amqp = self._app.amqp
        exchange, routing_key = route.get("exchange"), route.get("routing_key")
        if not (exchange and routing_key):
            queue = route.get("queue") or amqp.default_queue
            return getattr(queue, "name", queue)
        binding = getattr(exchange, "name", exchange), routing_key
        for queue in list(amqp.queues.values()):
            if (getattr(queue.exchange, "name", None), queue.routing_key) == binding:
                return queue.name
        return None

    def _find_backlog(
        self, route: Mapping[str, Any], headers: Mapping[str, object]
    ) -> BacklogId | None:
        """Return the backlog that a job joins, or None if that has no limit."""
        queue = self._find_queue(route)
        tenant = self._read_tenant(headers)
        if queue and tenant and self._settings.get_max_backlog(queue):
            return BacklogId(queue, tenant)
        return None

    def _read_tenant(self, headers: Mapping[str, object]) -> str | None:
        """Return the tenant in a job's headers as Redis has it, if any."""
        name = parse_tenant_name(headers.get(self._settings.fair_key_header))
        return name and normalize_tenant(name)

    def _check_call(self, producer: Producer, sizes: Sizes) -> None:
        """Raise BacklogFullError if the caller may not publish some jobs."""
        if run := get_run():
            headers = parent.headers if (parent := find_parent()) else {}
            is_retry = bool(headers.get("retries"))
            sizes = run.begin_call(sizes, self._read_tenant(headers), is_retry=is_retry)
        for backlog, size in sizes.items():
            if self._allowances.get(backlog, 0) < size:
                self._check_backlog(producer, backlog, size)

    def _check_backlog(self, producer: Producer, backlog: BacklogId, size: int) -> None:
        """Count a backlog, and renew its allowance. Raise BacklogFullError if *size* more jobs do not fit."""
        limit = self._settings.get_max_backlog(backlog.queue) or 0
        # The count must include the jobs of a Producer.batch(), which Kombu would also discard after an error.
        flush_batch(producer)
        count = self._count_or_log(producer, backlog, limit - size)
        if count and count.known + size > limit:
            self._allowances.pop(backlog, None)
            self._on_refusal(producer, backlog)
            keep_connection_after(producer, BacklogFullError)
            raise BacklogFullError(backlog.tenant, backlog.queue, count.known, limit, size)
        room = limit - count.known - count.in_doubt if count else limit
        _remember(self._allowances, backlog, min(room, int(limit * ALLOWANCE_SHARE)))

    def _on_refusal(self, producer: Producer, backlog: BacklogId) -> None:
        """Report a refusal. That of a resumable job waits until it is known whether the job retries."""
        run = get_run()
        if not (run and run.is_resumable):
            self.report_refusal(backlog, producer)
            return
        if run.unreported_refusal:  # The job has gone on after that one.
            limit, earlier = run.unreported_refusal
            limit.report_refusal(earlier, producer if limit is self else None)
        run.unreported_refusal = self, backlog

    def report_refusal(self, backlog: BacklogId, producer: Producer | None = None) -> None:
        """Add a refusal to the queue's statistics. An error is only logged."""
        try:
            with self._app.producer_or_acquire(producer) as acquired:
                count_refusal(_open_channel(acquired), *backlog)
        except _get_redis_errors() as error:
            message = "Cannot add a refused call to the statistics of %s: %s"
            logger.warning(message, backlog.queue, error)

    def _record(self, sizes: Sizes) -> None:
        """Count a call that was accepted."""
        for backlog, size in sizes.items():
            if (allowance := self._allowances.get(backlog)) is not None:
                self._allowances[backlog] = allowance - size
        if run := get_run():
            run.record(sizes)

    def _count_or_log(self, producer: Any, backlog: BacklogId, max_count: int) -> _Count | None:
        """Return the result of :meth:`_count`, or None if there is none. The publish then goes ahead."""
        # The tests of an app may use Kombu's transport in memory.
        if producer.connection.transport.driver_type != "redis":
            return None
        try:
            return self._count(_open_channel(producer), backlog, max_count)
        except _get_redis_errors() as error:
            message = (
                "Publishing to %s without strategies_max_backlog, because the count has failed: %s"
            )
            logger.warning(message, backlog.queue, error)
            return None

    def _count(self, channel: Any, backlog: BacklogId, max_count: int) -> _Count:
        """Count a backlog closely enough to tell whether it has more than *max_count* jobs."""
        queue, tenant = backlog
        prefixes = get_partition_prefixes(channel, queue)
        used = self._settings.get_priority_steps(
            self._app.amqp.queues.get(queue, queue), channel.priority_steps
        )
        priorities = get_channel_keys(channel, prefixes[0]).get_own_priorities(used)
        digits = "".join(map(str, priorities))

        def run_in_partitions(script: str, *arguments: object) -> list[Any]:
            run = partial(run_script, channel, wait=False)
            return [run(prefix, script, *map(str, arguments)) for prefix in prefixes]

        def count_jobs(max_read: int = 0) -> _Count:
            header = self._settings.fair_key_header
            replies = run_in_partitions("count_backlog", tenant, header, max_read, queue, digits)
            queued, scheduled, unread, _ = map(sum, zip(*replies, strict=True))
            return _Count(known=queued + scheduled, in_doubt=unread)

        count = count_jobs()
        for _ in range(MAX_BATCHES):
            if not count.known <= max_count < count.known + count.in_doubt:
                break
            # Reading the new messages would cost as much as classifying them, and the next count would read them again.
            if not any(run_in_partitions("classify_for_producer", queue, BATCH_SIZE, digits)):
                if count.known + MAX_COUNTED_MESSAGES * len(prefixes) > max_count:
                    count = count_jobs(max_read=MAX_COUNTED_MESSAGES)
                return _Count(count.known, in_doubt=0)  # Counting again would show no more.
            count = count_jobs()
        return count


def _open_channel(producer: Any) -> Any:
    """Return a producer's channel. Connect only once, so that an outage meets the retry policy of the publish."""
    producer.connection.ensure_connection(max_retries=0)
    return producer.channel


def _get_redis_errors() -> tuple[type[Exception], ...]:
    """Return the errors of a producer's call to Redis."""
    # This imports redis-py, for which a process that never publishes must not pay.
    from celery_strategies.broker.connection import RedisError

    return RedisError, OperationalError, OSError, ImproperlyConfigured


def _is_replacement(signature: dict[str, Any]) -> bool:
    """Return whether ``Task.replace()`` publishes a signature. It may have chained the job's later steps to it."""
    if get_section(signature, "options").get("replaced_task_nesting"):
        return True
    steps = signature["kwargs"]["tasks"] if signature.get("subtask_type") == "chain" else ()
    return any(map(_is_replacement, islice(steps, 1)))


def _get_first_members(signature: canvas.Signature[Any]) -> Iterable[Any] | None:
    """Return the parts of a canvas that are published when it is called, or None for a single job."""
    parts: Any = signature.kwargs
    if signature.subtask_type == "chain":
        return islice(parts["tasks"], 1)
    if signature.subtask_type == "group":
        return parts["tasks"]
    if signature.subtask_type == "chord":
        header = parts["header"]
        return [header] if isinstance(header, dict) else header
    return None


@contextmanager
def _publish_as(call: _Call) -> Iterator[None]:
    """Make the messages that the block publishes the parts of one call."""
    token = _current_call.set(call)
    try:
        yield
    finally:
        _current_call.reset(token)


def accept_all() -> AbstractContextManager[None]:
    """Return a context manager in which nothing is refused."""
    return _publish_as(_Call(has_begun=True))


def admit_all_or_none(
    app: Celery,
    signatures: Sequence[Any],
    args: Sequence[object] | None = None,
    options: Mapping[str, Any] | None = None,
) -> AbstractContextManager[None]:
    """Return a context manager in which some signatures can be published, or raise BacklogFullError for all of them.

    The arguments are those of :meth:`BacklogLimit.admit_signatures`.
    """
    app = unwrap_app(app)
    sender = None if app.conf.task_always_eager else app.amqp.send_task_message
    limit = getattr(sender, "backlog_limit", None)
    if not isinstance(limit, BacklogLimit) or _current_call.get():
        return nullcontext()
    given = {name: value for name, value in (options or {}).items() if value is not None}
    return _publish_as(limit.admit_signatures(signatures, args or (), given))


def wrap_canvas_apply_async(apply_async: Callable[..., object]) -> Callable[..., object]:
    """Return an ``apply_async`` that refuses a group or a chain before Celery publishes or subscribes to any part."""

    @wraps(apply_async)
    def apply_all_or_none(
        signature: Any, /, args: Any = None, kwargs: Any = None, *rest: object, **options: Any
    ) -> object:
        with admit_all_or_none(
            signature.app, [signature], args, {**signature.options, **options, "kwargs": kwargs}
        ):
            return apply_async(signature, args, kwargs, *rest, **options)

    return apply_all_or_none


def wrap_chord_run(run: Callable[..., object]) -> Callable[..., object]:
    """Return a ``run`` that refuses a chord before the result backend has stored anything for it."""

    @wraps(run)
    def run_all_or_none(
        chord: Any, /, header: Any, body: Any, partial_args: Any, *rest: object, **options: Any
    ) -> object:
        with admit_all_or_none(header.app, [header], partial_args, {**chord.options, **options}):
            return run(chord, header, body, partial_args, *rest, **options)

    return run_all_or_none


def wrap_call_errbacks(call_errbacks: Callable[..., object]) -> Callable[..., object]:
    """Return a method whose errbacks pass also outside a job, as in the main process after a hard time limit."""

    @wraps(call_errbacks)
    def call_and_accept(*args: object, **options: object) -> object:
        with accept_all():
            return call_errbacks(*args, **options)

    return call_and_accept
