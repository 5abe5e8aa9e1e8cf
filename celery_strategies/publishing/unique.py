"""Declare unique and debounced tasks, and publish their calls. ``broker/lua/unique/_unique.lua`` keeps the keys."""

from __future__ import annotations

import hashlib
import inspect
import json
import math
import time
import uuid
from collections.abc import Callable, Mapping, Sequence
from contextvars import ContextVar
from datetime import timedelta
from functools import partial, wraps
from typing import TYPE_CHECKING, Any, Literal, NamedTuple
from weakref import WeakKeyDictionary

from celery import Celery, Task, states
from celery.backends.rpc import RPCBackend
from celery.result import AsyncResult
from celery.utils.time import maybe_iso8601, maybe_make_aware
from kombu.utils.json import dumps

from celery_strategies import patches, upstream
from celery_strategies.broker.constants import (
    AWAITED_HEADER,
    DUE_AT_PROPERTY,
    SENT_AT_PROPERTY,
    UNIQUE_FIELD,
    UNRESOLVED_HEADER,
)
from celery_strategies.broker.models import UniqueClaim, UniqueMode
from celery_strategies.broker.publish import (
    Batch,
    PublishResult,
    UniqueCall,
    push_unique,
    release_unique,
)
from celery_strategies.errors import (
    ImproperlyConfigured,
    UniqueKeyError,
    invalid_setting,
    truncate_line,
)
from celery_strategies.publishing.declarations import (
    Target,
    build_decorator,
    get_declaration,
    get_signature,
)
from celery_strategies.settings import read_settings
from celery_strategies.upstream import stores_results
from celery_strategies.utils import is_number

if TYPE_CHECKING:
    from celery.worker.request import Request

#: The attribute of a task function or class that holds its declaration.
UNIQUE_ATTRIBUTE = "strategies_unique"
#: In seconds.
MAX_WAIT = 365 * 86_400

#: While a batch is being collected, its messages. A unique call then joins it.
current_batch: ContextVar[Batch | None] = ContextVar("current_batch", default=None)
_tenant_headers: WeakKeyDictionary[Celery, tuple[str, str] | None] = WeakKeyDictionary()


class UniqueDeclaration(NamedTuple):
    """The validated arguments of ``@unique`` or ``@debounce``. Times are in milliseconds."""

    mode: UniqueMode
    key: Callable[..., object] | None
    wait_ms: float = 0
    max_wait_ms: float | None = None


def unique(
    *, until: Literal["start", "end"] = "start", key: Callable[..., object] | None = None
) -> Callable[[Target], Target]:
    """Drop a call of a task while an equal job exists. The caller then gets that job's result.

    Jobs are equal if they have the same task, tenant and arguments, whether those are passed by position or by name.
    A retry, and a step of a chain, group or chord, is never dropped. Nor is a call with ``link`` or ``link_error``.

    Args:
        until: For how long a job suppresses its duplicates: until it starts, or until it ends, including its retries.
        key: A callable that receives the call's arguments, and returns the JSON-serializable value to compare in
            their place. Returning None exempts the call.

    Returns:
        A decorator for a task function, a task class or a task.

    Raises:
        ImproperlyConfigured: An argument is invalid.

    Example:
        ```python
        @app.task
        @unique(until="end")
        def rebuild_index(account): ...
        ```
    """
    if until not in ("start", "end"):
        raise invalid_setting("unique: until", until, "must be 'start' or 'end'")
    return _declare("unique", UniqueDeclaration(until, key))


def debounce(
    wait: float | timedelta,
    *,
    max_wait: float | timedelta | None = None,
    key: Callable[..., object] | None = None,
) -> Callable[[Target], Target]:
    """Run a task once its calls have stopped for some time, with the arguments of the last call.

    All of those calls get the same result. A call during a run causes one more run, which starts after that one has
    ended. The calls that ``unique`` never drops are not delayed either.

    Args:
        wait: Seconds after the last call until the job is due.
        max_wait: Seconds after the first call at which the job is due in any case.
        key: As for ``unique``. Without it, only calls with equal arguments are merged.

    Returns:
        A decorator for a task function, a task class or a task.

    Raises:
        ImproperlyConfigured: An argument is invalid.

    Example:
        ```python
        @app.task
        @debounce(5, max_wait=60, key=lambda document, text: document)
        def save_draft(document, text): ...
        ```
    """
    wait_ms = _parse_wait("debounce: wait", wait)
    max_wait_ms = None if max_wait is None else _parse_wait("debounce: max_wait", max_wait)
    if max_wait_ms is not None and max_wait_ms < wait_ms:
        raise invalid_setting("debounce: max_wait", max_wait, "must not be less than wait")
    return _declare("debounce", UniqueDeclaration("debounce", key, wait_ms, max_wait_ms))


def _parse_wait(setting: str, value: object) -> float:
    """Convert a duration to milliseconds."""
    seconds = value.total_seconds() if isinstance(value, timedelta) else value
    if not is_number(seconds) or not 0 < seconds <= MAX_WAIT:
        raise invalid_setting(
            setting, value, "must be a number of seconds above 0, and at most a year"
        )
    return 1000 * seconds


def _declare(name: str, declaration: UniqueDeclaration) -> Callable[[Target], Target]:
    """Return a decorator that attaches a declaration, and make all apps look for declarations from now on."""
    if declaration.key is not None and not callable(declaration.key):
        requirement = "must be a callable that accepts the task's arguments"
        raise invalid_setting(f"{name}: key", declaration.key, requirement)

    def attach(function: Any) -> None:
        if UNIQUE_ATTRIBUTE in vars(function):
            raise ImproperlyConfigured(
                f"{function.__qualname__} can have only one @unique or @debounce"
            )
        setattr(function, UNIQUE_ATTRIBUTE, declaration)

    patches.apply_once(patches.When.UNIQUE_TASK)
    return build_decorator(name, attach, key=declaration.key)


def has_unique_tasks() -> bool:
    """Return whether this process has declared a unique or debounced task."""
    return patches.When.UNIQUE_TASK in patches.applied


def wrap_send_task(send_task: Callable[..., object]) -> Callable[..., object]:
    """Return a ``Celery.send_task`` that routes the calls of declared tasks through :class:`_Publisher`."""
    positional = list(inspect.signature(send_task).parameters)[2:]

    @wraps(send_task)
    def send_task_unless_duplicate(app: Celery, /, name: str, *args: Any, **options: Any) -> object:
        task = options.get("task_type") or upstream.get_registered_task(app, name)
        declaration = get_declaration(task, UNIQUE_ATTRIBUTE) if isinstance(task, Task) else None
        if declaration is None:
            return send_task(app, name, *args, **options)
        options.update(zip(positional, args, strict=False))
        return _Publisher(app, task, declaration, options).publish(partial(send_task, app, name))

    return send_task_unless_duplicate


class _Publisher:
    """Publish one call of a unique or debounced task. *options* are the arguments of ``send_task``."""

    def __init__(
        self, app: Celery, task: Task, declaration: UniqueDeclaration, options: dict[str, Any]
    ) -> None:
        self._app, self._task, self._declaration, self._options = app, task, declaration, options
        self._kind: Literal["call", "step", "retry"] = "call"
        # A signature has ``reply_to`` once it is frozen, after which others may wait for its id.
        self._is_awaited = any(map(options.get, ("reply_to", "group_id", "chord", "chain", "link")))
        if options.get("retries"):
            self._kind = "retry"
        elif self._is_awaited or options.get("link_error"):
            self._kind = "step"
        elif task.ignore_result and options.get("ignore_result") is False:
            self._kind = "step"  # An equal job would store no result for this caller.
        self._is_debounced = declaration.mode == "debounce" and self._kind == "call"
        self._token = uuid.uuid4().hex
        self._existing_id: str | None = None

    def publish(self, send_task: Callable[..., Any]) -> Any:
        """Call Celery's ``send_task``, and return the result of the new job, or of the existing one."""
        options = self._options
        self._arguments = self._encode_arguments(
            options.get("args") or (), options.get("kwargs") or {}
        )
        # The scripts cannot see the expiry of protocol 1, which is in the body.
        has_hidden_expiry = options.get("expires") and self._app.conf.task_protocol == 1
        if self._arguments is None or (has_hidden_expiry and not self._is_debounced):
            return send_task(**options)
        if not self._task.ignore_result:
            self._validate_backend()
            options["ignore_result"] = False  # Other callers may come to wait for this job.
        if self._is_debounced:
            self._validate_debounced_call()
        producer = options.pop("producer", None) or options.pop("publisher", None)
        if connection := options.pop("connection", None):
            producer = self._app.amqp.Producer(connection, auto_declare=False)
        add_to_parent = options.pop("add_to_parent", True)
        with (
            self._app.producer_or_acquire(producer) as producer,
            upstream.override_put(producer, self._put, lambda: self._existing_id is not None),
        ):
            result = send_task(**options, producer=producer, add_to_parent=False)
        if self._existing_id is not None:
            result = copy_result(result, self._existing_id)
        if add_to_parent and (parent := self._app.current_worker_task):
            parent.add_trail(result)
        return result

    def _encode_arguments(self, args: Sequence[object], kwargs: Mapping[str, object]) -> str | None:
        """Return the part of the key that depends on the arguments, or None if the call is exempt."""
        try:
            if self._declaration.key is None:
                value: object = _name_arguments(self._task, args, kwargs)
            else:
                value = self._declaration.key(*args, **kwargs)
            # Decoding turns the keys of all dicts into strings, which can be sorted.
            return None if value is None else json.dumps(json.loads(dumps(value)), sort_keys=True)
        except Exception as error:
            if self._kind != "call":
                return None  # It would not be dropped anyway, and an error would fail the job that publishes it.
            reason = truncate_line(repr(error))
            raise UniqueKeyError(
                f"cannot compute the key of task {self._task.name}: {reason}. "
                "Pass key=, a function that returns a JSON-serializable value"
            ) from error

    def _validate_backend(self) -> None:
        """Raise UniqueKeyError if a caller who gets another's job would wait for its result for ever."""
        if self._kind == "call" and isinstance(self._task.backend, RPCBackend):
            raise UniqueKeyError(
                f"the rpc:// backend sends the result of task {self._task.name} only to the first caller: "
                "give the task ignore_result=True, or use another backend"
            )

    def _validate_debounced_call(self) -> None:
        """Raise UniqueKeyError for what a later call could not replace."""
        for name in ("countdown", "eta", "expires"):
            if value := self._options.get(name):
                raise UniqueKeyError(
                    f"{name} = {value!r}: not possible for the debounced task {self._task.name}"
                )
        if self._app.conf.task_protocol != 2:
            raise UniqueKeyError(f"the debounced task {self._task.name} needs task_protocol = 2")

    def _put(self, channel: Any, queue: str, envelope: dict[str, Any]) -> None:
        """Publish the message to one queue, or add it to the current batch."""
        list_name, priority = upstream.get_destination(channel, queue, envelope)
        call = self._build_call(queue, priority, envelope)
        # With an exchange, each queue has a key of its own.
        is_direct = not envelope["properties"]["delivery_info"]["exchange"]
        if self._kind == "call" and is_direct and hasattr(channel, "validate_unique_call"):
            channel.validate_unique_call(self._task, queue)  # Only a cluster's channel has it.
        if (batch := current_batch.get()) is not None:
            batch[queue, list_name].append(call)
        elif (
            job_id := resolve_job_id(self._task, channel, call, push_unique(channel, call))
        ) != call.id:
            self._existing_id = job_id

    def _identify_tenant(self, headers: Mapping[str, object]) -> list[str | None]:
        """Return the part of the key that depends on the tenant and the group.

        If either is unknown, no other call has the same. One tenant could otherwise get another's result.
        """
        names = _get_tenant_headers(self._app)
        if names is None or headers.get(UNRESOLVED_HEADER):
            return [self._token]
        tenant, group = (
            None if headers.get(name) is None else str(headers[name]) for name in names
        )
        if group is not None:
            return [tenant, group]
        return [] if tenant is None else [tenant]

    def _build_call(self, queue: str, priority: int, envelope: dict[str, Any]) -> UniqueCall:
        """Describe the call for the script."""
        headers, properties, now = envelope["headers"], envelope["properties"], time.time()
        task_id = str(headers.get("id") or properties["correlation_id"])
        tenants = self._identify_tenant(headers)
        # An exchange may route the message to several queues, each of which needs its copy.
        scope = queue if properties["delivery_info"]["exchange"] else None
        identity = dumps([self._task.name, tenants, scope, self._arguments])
        envelope = {**envelope, "headers": {**headers}, "properties": {**properties}}
        envelope["properties"].setdefault(SENT_AT_PROPERTY, round(now, 3))
        eta, expires = (_parse_time_ms(headers.get(name)) for name in ("eta", "expires"))
        delay_ms, key = (
            max(0, (eta or 0) - 1000 * now),
            hashlib.sha256(identity.encode()).hexdigest()[:32],
        )
        envelope[UNIQUE_FIELD] = UniqueClaim(key, self._token, self._declaration.mode).encode()
        if self._is_debounced:
            delay_ms = self._declaration.wait_ms
            envelope["properties"][DUE_AT_PROPERTY] = round(now + delay_ms / 1000, 3)
        if self._declaration.mode == "debounce" and self._kind != "retry":
            envelope["headers"][AWAITED_HEADER] = self._is_awaited
        return UniqueCall(
            message=dumps(envelope),
            key=key,
            token=self._token,
            mode=self._declaration.mode,
            kind=self._kind,
            id=task_id,
            task=self._task.name,
            queue=queue,
            priority=priority,
            now_ms=math.floor(1000 * now),
            delay_ms=delay_ms,
            expires_at=expires,
            max_wait_ms=self._declaration.max_wait_ms,
        )


def resolve_job_id(task: Task, channel: Any, call: UniqueCall, published: PublishResult) -> str:
    """Return the id of the new or the existing job, after publishing the call again if the existing job has ended.

    Celery stores a result just before the ack frees the key. A caller who has seen the result expects a new job.
    """
    if published.running_token and has_readable_results(task) and has_result(task, published.id):
        return push_unique(channel, call._replace(finished_token=published.running_token)).id
    return published.id


def has_readable_results(task: Task) -> bool:
    """Return whether any process can look up the states of a task's jobs."""
    return not task.ignore_result and stores_results(task.backend)


def has_result(task: Task, task_id: str) -> bool:
    """Return whether the result backend has a final state for a task id."""
    backend: Any = task.backend
    return backend.get_state(task_id) in states.READY_STATES


def copy_result(result: AsyncResult[Any], task_id: str) -> AsyncResult[Any]:
    """Return a result of the same kind for another job."""
    copy = type(result)(task_id, backend=result.backend, app=result.app)
    copy.ignored = result.ignored
    return copy


def _name_arguments(
    task: Task, args: Sequence[object], kwargs: Mapping[str, object]
) -> dict[str, object]:
    """Return a call's arguments by name, without those that equal their defaults."""
    signature = get_signature(task)
    return {
        name: value
        for name, value in signature.bind(*args, **kwargs).arguments.items()
        if not (
            type(value) is type(default := signature.parameters[name].default) and value == default
        )
    }


def _get_tenant_headers(app: Celery) -> tuple[str, str] | None:
    """Return the names of the headers with an app's tenants and groups, or None if a setting is invalid."""
    if app not in _tenant_headers:
        settings, errors = read_settings(app.conf)
        names = settings.fair_key_header, settings.group_key_header
        _tenant_headers[app] = None if errors else names
    return _tenant_headers[app]


def _parse_time_ms(value: Any) -> float | None:
    """Convert an ISO 8601 header to a Unix time in milliseconds."""
    moment: Any = maybe_iso8601(value)
    return 1000 * maybe_make_aware(moment).timestamp() if moment else None


def release_on_stock_worker(request: Request, **_: object) -> None:
    """Free the key of a job that a stock worker has received. This is a receiver of ``task_received``."""
    message: Any = request.message
    claim = UniqueClaim.from_envelope(upstream.get_envelope(message))
    # Only Kombu's Redis channel has a pool. A slot frees the key itself.
    if claim is not None and hasattr(message.channel, "pool"):
        release_unique(message.channel, claim)
