"""Enforce ``strategies_max_backlog``: refuse new work for a tenant that has too many jobs waiting in a queue.

Work that was accepted is never cut, so what happens at the limit depends on who publishes:

* Code outside a job, such as a view, is refused.
* A job's own calls pass, unless the job is a fan-out or can resume later. See :meth:`Run.may_refuse`.
* Celery's calls pass: retries, later steps, callbacks, errbacks, the bodies of chords, and replacements.

The limit is approximate, so that most publishes cost no call to Redis. A process counts a backlog, and may then publish
1% of the limit before it counts again. It refuses only on a count that it has just made, and never waits for room,
because the caller may hold the slot that the backlog needs.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from contextvars import ContextVar
from dataclasses import replace
from functools import partial, wraps
from typing import Any, NamedTuple

from celery import Celery, Task, canvas, signals
from kombu import Producer
from kombu.exceptions import OperationalError

from celery_strategies.broker.constants import CANVAS_TASKS, FAN_OUT_JOBS, MAX_COUNTED_MESSAGES
from celery_strategies.broker.models import Backlog
from celery_strategies.broker.models.ids import normalize_tenant
from celery_strategies.broker.publish import get_channel_keys, get_partition_prefixes, run_script
from celery_strategies.errors import BacklogFullError, ImproperlyConfigured
from celery_strategies.publishing.parents import find_parent
from celery_strategies.publishing.tenant import (
    describe_signature,
    get_tenant_spec,
    parse_tenant_name,
    resolve_headers,
)
from celery_strategies.publishing.validation import logger
from celery_strategies.settings import Settings
from celery_strategies.upstream.app import flush_batch, keep_connection_after, unwrap_app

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


class Run:
    """What one run of a job has published by its own calls.

    Args:
        can_resume: Whether a retry of the job would go on from its last checkpoint.
    """

    def __init__(self, *, can_resume: bool) -> None:
        self.has_ended = False
        self._can_resume = can_resume
        self._published = Counter[BacklogId]()
        #: None until the job reaches a checkpoint or a ``checkpointed`` loop.
        self._since_checkpoint: Counter[BacklogId] | None = None

    def may_refuse(self, backlog: BacklogId, size: int, *, is_feeding: bool) -> bool:
        """Return whether a call that adds *size* jobs to a backlog must keep to the limit.

        Jobs are counted for each backlog. So a nightly job that publishes one job for each of a thousand tenants is
        not stopped by the tenant that is at its limit.

        Args:
            backlog: The backlog.
            size: The number of new jobs.
            is_feeding: Whether the job would be the one to wait for this backlog, if it can resume.
        """
        # A retry repeats what the job has done since its last checkpoint, and would publish those jobs twice.
        repeated = self._since_checkpoint[backlog] if self._since_checkpoint else 0
        if repeated and repeated + size <= FAN_OUT_JOBS:
            return False
        is_fan_out = self._published[backlog] + size > FAN_OUT_JOBS
        return is_fan_out or (self._can_resume and is_feeding)

    def record(self, backlog: BacklogId, size: int) -> None:
        """Count jobs that the run has published."""
        for counts in (self._published, self._since_checkpoint):
            if counts is not None:
                _remember(counts, backlog, counts[backlog] + size)

    def on_checkpoint(self, *, can_resume: bool) -> None:
        """Note that the job has saved its state, or without *can_resume* that it has deleted it."""
        self._can_resume = can_resume
        self._since_checkpoint = Counter()
        if not can_resume:
            # A retry would now start over. The mail that follows an import must not cause a second import.
            self._published.clear()


#: Set while a task's function runs. A thread with a copy of the context keeps it for longer.
_current_run: ContextVar[Run | None] = ContextVar("current_run", default=None)
#: True while the parts of something that was accepted as a whole are published.
_is_accepted = ContextVar("is_accepted", default=False)


def begin_run(task: Task, *, keeps_checkpoints: bool) -> None:
    """Treat the following publishes as a job's own calls.

    Args:
        task: The job's task.
        keeps_checkpoints: Whether a retry gets the job's checkpoint. If it does not, a resumable job is never refused.
            Each of its retries would publish the same first rows again, for ever.
    """
    is_resumable = getattr(task, "resumable", False)
    if task.name not in CANVAS_TASKS and (keeps_checkpoints or not is_resumable):
        _current_run.set(Run(can_resume=is_resumable))


def end_run() -> None:
    """Treat the following publishes of the job as Celery's."""
    if run := _current_run.get():
        run.has_ended = True
        _current_run.set(None)


def note_checkpoint(*, can_resume: bool) -> None:
    """Call :meth:`Run.on_checkpoint` for the current run, if any."""
    if run := _current_run.get():
        run.on_checkpoint(can_resume=can_resume)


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
    if _is_accepted.get() or fields.get("retries") or fields.get("replaced_task_nesting"):
        return True
    if _get_run():
        return False
    parent = find_parent()
    return parent is not None and not parent.has_ended


def _get_run() -> Run | None:
    """Return the run whose function the caller is in, if any."""
    run = _current_run.get()
    return run if run and not run.has_ended else None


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
        if backlog is None or _continues_accepted_work(fields):
            yield
            return
        try:
            self._check(producer, backlog, 1)
        except BacklogFullError:
            # Celery has subscribed to the result. Dropping an AsyncResult ends that, as for any other call.
            self._app.AsyncResult(fields["id"])
            raise
        yield
        self._record(backlog, 1)

    def admit_signatures(
        self, signatures: Iterable[Any], args: Sequence[object], options: Mapping[str, Any]
    ) -> None:
        """Raise BacklogFullError unless all jobs that some signatures publish at once may be published.

        Args:
            signatures: Tasks or canvases. Their later steps do not count, because they do not wait yet.
            args: The positional arguments with which they are called.
            options: The other arguments of ``apply_async``, such as ``kwargs`` and ``queue``.
        """
        if _continues_accepted_work(options):
            return
        sizes = Counter(
            backlog
            for signature in signatures
            for backlog in self._predict_backlogs(signature, args, options)
        )
        with self._app.producer_or_acquire(options.get("producer")) as producer:
            for backlog, size in sizes.items():
                self._check(producer, backlog, size)
        for backlog, size in sizes.items():
            self._record(backlog, size)

    def _predict_backlogs(
        self, signature: Any, args: Sequence[object], options: Mapping[str, Any]
    ) -> Iterator[BacklogId]:
        """Yield the limited backlog of each job that a signature publishes when it is called."""
        app = self._app
        signature = canvas.maybe_signature(signature, app)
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
        route_name = options.get("route_name") or job.task
        route = app.amqp.router.route(route, route_name, job.args, job.kwargs, task)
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

    def _check(self, producer: Producer, backlog: BacklogId, size: int) -> None:
        """Raise BacklogFullError if the caller may not add *size* jobs to a backlog."""
        if self._allowances.get(backlog, 0) >= size:
            return
        run = _get_run()
        if run and not run.may_refuse(backlog, size, is_feeding=self._is_feeding(backlog)):
            return
        limit = self._settings.get_max_backlog(backlog.queue) or 0
        # The count must include the jobs of a Producer.batch(), which Kombu would also discard after an error.
        flush_batch(producer)
        counted = self._count_or_log(producer, backlog, limit - size)
        if counted and counted.total + size > limit:
            self._allowances.pop(backlog, None)
            keep_connection_after(producer, BacklogFullError)
            raise BacklogFullError(backlog.tenant, backlog.queue, counted.total, limit, size)
        room = limit - counted.total - counted.unclassified if counted else limit
        _remember(self._allowances, backlog, min(room, int(limit * ALLOWANCE_SHARE)))

    def _is_feeding(self, backlog: BacklogId) -> bool:
        """Return whether the running job belongs to the backlog's tenant, or has shown that it retries."""
        headers = parent.headers if (parent := find_parent()) else {}
        return self._read_tenant(headers) == backlog.tenant or bool(headers.get("retries"))

    def _record(self, backlog: BacklogId, size: int) -> None:
        """Count jobs that were accepted."""
        if (allowance := self._allowances.get(backlog)) is not None:
            self._allowances[backlog] = allowance - size
        if run := _get_run():
            run.record(backlog, size)

    def _count_or_log(self, producer: Any, backlog: BacklogId, most: int) -> Backlog | None:
        """Return the result of :meth:`_count`, or None if there is none. The publish then goes ahead."""
        # This imports redis-py, for which a process that never publishes must not pay.
        from celery_strategies.broker.connection import RedisError

        connection = producer.connection
        # The tests of an app may use Kombu's transport in memory.
        if connection.transport.driver_type != "redis":
            return None
        try:
            # Only one attempt, so that an outage meets the retry policy of the publish.
            connection.ensure_connection(max_retries=0)
            return self._count(producer.channel, backlog, most)
        except (RedisError, OperationalError, OSError, ImproperlyConfigured) as error:
            message = (
                "Publishing to %s without strategies_max_backlog, because the count has failed: %s"
            )
            logger.warning(message, backlog.queue, error)
            return None

    def _count(self, channel: Any, backlog: BacklogId, most: int) -> Backlog:
        """Count a backlog closely enough to tell whether it has more than *most* jobs.

        Returns:
            The counts. Unless their ``unclassified`` is 0, a later call can count more closely.
        """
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

        def count(max_read: int) -> Backlog:
            header = self._settings.fair_key_header
            replies = run_in_partitions("count_backlog", tenant, header, max_read, queue, digits)
            queued, scheduled, unread, _ = map(sum, zip(*replies, strict=True))
            return Backlog(queued, scheduled, unread)

        counted = count(max_read=0)
        for _ in range(MAX_BATCHES):
            if counted.total > most or counted.total + counted.unclassified <= most:
                break
            # Reading the new messages would cost as much as classifying them, and the next count would read them again.
            if not any(run_in_partitions("classify_for_producer", queue, BATCH_SIZE, digits)):
                if counted.total + MAX_COUNTED_MESSAGES * len(prefixes) > most:
                    counted = count(max_read=MAX_COUNTED_MESSAGES)
                return counted._replace(unclassified=0)
            counted = count(max_read=0)
        return counted


def _get_first_members(signature: canvas.Signature[Any]) -> Iterable[Any] | None:
    """Return the parts of a canvas that are published when it is called, or None for a single job."""
    parts: Any = signature.kwargs
    if isinstance(signature, canvas.chunks):
        return [signature.group()]
    if signature.subtask_type == "chain":
        return parts["tasks"][:1]
    if signature.subtask_type == "group":
        return parts["tasks"]
    if signature.subtask_type == "chord":
        header = parts["header"]
        return [header] if isinstance(header, dict) else header
    return None


@contextmanager
def _accept_all() -> Iterator[None]:
    """Let everything pass that the block publishes."""
    token = _is_accepted.set(True)
    try:
        yield
    finally:
        _is_accepted.reset(token)


def admit_whole(
    app: Celery,
    signatures: Iterable[Any],
    args: Sequence[object] | None = None,
    options: Mapping[str, Any] | None = None,
) -> AbstractContextManager[None]:
    """Return a context manager in which some signatures can be published, or raise BacklogFullError for all of them.

    The arguments are those of :meth:`BacklogLimit.admit_signatures`.
    """
    app = unwrap_app(app)
    sender = None if app.conf.task_always_eager else app.amqp.send_task_message
    limit = getattr(sender, "backlog_limit", None)
    if not isinstance(limit, BacklogLimit):
        return nullcontext()
    given = {name: value for name, value in (options or {}).items() if value is not None}
    limit.admit_signatures(signatures, args or (), given)
    return _accept_all()


def wrap_group_apply_async(apply_async: Callable[..., object]) -> Callable[..., object]:
    """Return a ``group.apply_async`` that publishes all members or none."""

    @wraps(apply_async)
    def apply_all_or_none(
        group: Any, /, args: Any = None, kwargs: Any = None, *rest: object, **options: Any
    ) -> object:
        with admit_whole(group.app, [group], args, {**group.options, **options, "kwargs": kwargs}):
            return apply_async(group, args, kwargs, *rest, **options)

    return apply_all_or_none


def wrap_chord_run(run: Callable[..., object]) -> Callable[..., object]:
    """Return a ``run`` that refuses a chord before the result backend has stored anything for it."""

    @wraps(run)
    def run_all_or_none(
        chord: Any, /, header: Any, body: Any, partial_args: Any, *rest: object, **options: Any
    ) -> object:
        with admit_whole(chord.app, [header], partial_args, {**chord.options, **options}):
            return run(chord, header, body, partial_args, *rest, **options)

    return run_all_or_none


def wrap_call_errbacks(call_errbacks: Callable[..., object]) -> Callable[..., object]:
    """Return a method whose errbacks pass also outside a job, as in the main process after a hard time limit."""

    @wraps(call_errbacks)
    def call_and_accept(*args: object, **options: object) -> object:
        with _accept_all():
            return call_errbacks(*args, **options)

    return call_and_accept
