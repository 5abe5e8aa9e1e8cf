"""Publish the calls of unique and debounced tasks. ``lua/publish_unique.lua`` decides which become jobs."""

from __future__ import annotations

import json
import logging
import math
import time
import uuid
from collections.abc import Callable, Mapping, Sequence
from datetime import UTC, datetime
from functools import partial, wraps
from typing import Any, Literal, NamedTuple
from weakref import WeakKeyDictionary

from celery import Celery, Task, states
from celery.backends.rpc import RPCBackend
from celery.utils.time import maybe_iso8601, maybe_make_aware
from kombu.utils.json import dumps

from celery_strategies.broker.constants import (
    DUE_AT_PROPERTY,
    IN_DOUBT_HEADER,
    SENT_AT_PROPERTY,
    UNIQUE_FIELD,
    UNRESOLVED_HEADER,
)
from celery_strategies.broker.publish import choose_partition_prefix, run_script
from celery_strategies.contrib.deduplication.declarations import UniqueArguments
from celery_strategies.contrib.deduplication.digests import (
    encode_value,
    hash_parts,
    is_encodable,
    name_arguments,
)
from celery_strategies.contrib.deduplication.models import (
    AWAITED_HEADER,
    SCOPE_HEADER,
    UniqueClaim,
    UniqueMode,
)
from celery_strategies.contrib.deduplication.scopes import select_scope, warn_if_varying
from celery_strategies.errors import UniqueKeyError, truncate_line
from celery_strategies.publishing.batch import copy_result, current_batch
from celery_strategies.publishing.declarations import UNIQUE, get_declared
from celery_strategies.publishing.parents import find_parent
from celery_strategies.publishing.routes import get_task_queue
from celery_strategies.publishing.wrappers import read_signature
from celery_strategies.settings import Settings, read_settings
from celery_strategies.upstream import app as upstream
from celery_strategies.upstream.app import stores_results
from celery_strategies.utils import override_item
from celery_strategies.values import get_task_name, to_id, to_plain

logger = logging.getLogger(__name__)

#: A ``call`` is dropped for an equal job. A ``relayed`` one, whose caller holds its id already, is dropped only for a
#: job with that id. A ``step`` of a canvas only takes a free key, and a ``retry`` keeps its job's.
type Kind = Literal["call", "relayed", "step", "retry"]

_settings: WeakKeyDictionary[Celery, Settings | None] = WeakKeyDictionary()


class UniqueCall(NamedTuple):
    """A call of a unique or debounced task, for ``publish_unique.lua``. Times are in milliseconds."""

    #: The serialized envelope.
    message: str
    key: str
    token: str
    mode: UniqueMode
    kind: Kind
    id: str
    task: str
    queue: str
    priority: int
    #: The producer's Unix time.
    now_ms: float
    #: Until the job's ETA, or the wait of a debounced job.
    delay_ms: float = 0
    expires_at: float | None = None
    max_wait_ms: float | None = None
    #: Whether only a job that was published to the same queue serves the call.
    needs_queue: bool = False
    #: For a debounced call that must be published as an ordinary job, when it is due, in ISO 8601.
    fallback_eta: str | None = None
    #: The token of a job whose result is stored, and which therefore no longer holds the key, although it is not acked.
    finished_token: str | None = None
    #: The object of ``task``, which the producer's registry may lack. The script does not get it.
    task_type: Task | None = None

    @property
    def script(self) -> str:
        return "publish_unique"

    def get_arguments(self) -> tuple[str, str]:
        """Return the arguments of the script."""
        fields = {
            name: value
            for name, value in zip(self._fields, self, strict=True)
            if value is not None and name not in ("message", "task_type")
        }
        return json.dumps({**fields, "priority": str(self.priority)}), self.message

    def push(self, channel: Any) -> list[bytes]:
        """Run the script in one round trip, and return its reply."""
        prefix = choose_partition_prefix(channel, self.queue, self.key)
        return run_script(channel, prefix, self.script, *self.get_arguments())

    def resolve_job_id(self, channel: Any, reply: list[bytes]) -> str:
        """Return the id of the new or the existing job, after publishing the call again if the existing job has ended.

        Celery stores a result just before the ack frees the key. A caller who has seen the result expects a new job.
        """
        job_id, running_token, *warnings = (item.decode() for item in reply)
        for warning in warnings:
            logger.warning(
                "Cannot deduplicate a call of %s. %s", self.task, warning.removeprefix("LAYOUT ")
            )
        task = self.task_type if running_token else None
        if task and has_readable_results(task) and has_result(task, job_id):
            return self._replace(finished_token=running_token).push(channel)[0].decode()
        return job_id


def wrap_send_task(send_task: Callable[..., object]) -> Callable[..., object]:
    """Return a ``Celery.send_task`` that routes the calls of declared tasks through :class:`_Publisher`."""
    positional = list(read_signature(send_task, follow_wrapped=True).parameters)[2:]

    @wraps(send_task)
    def send_task_unless_duplicate(app: Celery, /, name: str, *args: Any, **options: Any) -> object:
        task = options.get("task_type") or upstream.get_registered_task(app, name)
        declared = isinstance(task, Task) and get_declared(task, UNIQUE)
        if not declared:
            return send_task(app, name, *args, **options)
        options.update(zip(positional, args, strict=False))
        return _Publisher(app, task, declared[0], options).publish(partial(send_task, app, name))

    return send_task_unless_duplicate


class _Publisher:
    """Publish one call of a unique or debounced task. *options* are the arguments of ``send_task``."""

    def __init__(
        self, app: Celery, task: Task, declaration: UniqueArguments, options: dict[str, Any]
    ) -> None:
        self._app = app
        self._task = task
        self._declaration = declaration
        self._options = options
        self._kind: Kind = "call"
        # A signature has ``reply_to`` once it is frozen, after which others may wait for its id.
        self._is_awaited = any(map(options.get, ("reply_to", "group_id", "chord", "chain", "link")))
        if options.get("retries"):
            self._kind = "retry"
        elif self._is_awaited or options.get("link_error"):
            self._kind = "step"
        elif task.ignore_result and options.get("ignore_result") is False:
            self._kind = "step"  # An equal job would store no result for this caller.
        elif options.get("task_id") and not options.get("task_type"):
            # Only ``apply_async`` passes the type. Its id says nothing, since some task classes give one to every call.
            self._kind = "relayed"
            self._is_awaited = True
        self._is_debounced = declaration.mode == "debounce" and self._kind == "call"
        self._token = uuid.uuid4().hex
        self._existing_id: str | None = None
        #: What the caller has passed, by name. The receivers of Celery's signals may add to the caller's own dicts.
        self._passed_keywords = set(options.get("kwargs") or ())
        self._passed_headers = set(options.get("headers") or ())
        #: The parts of the key that depend on the arguments, and on the rest of the message.
        self._arguments: str | None = None
        self._scope: str | None = None
        self._has_message = False

    def publish(self, send_task: Callable[..., Any]) -> Any:
        """Call Celery's ``send_task``, and return the result of the new job, or of the existing one."""
        options = self._options
        if self._declaration.key is not None:
            self._arguments = self._encode_arguments(
                options.get("args") or (), options.get("kwargs") or {}
            )
        is_exempt = self._declaration.key is not None and self._arguments is None
        # The scripts cannot see the expiry of protocol 1, which is in the body.
        has_hidden_expiry = options.get("expires") and self._app.conf.task_protocol == 1
        if is_exempt or (has_hidden_expiry and not self._is_debounced):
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
            override_item(
                vars(producer), "publish", partial(self._publish, producer, producer.publish)
            ),
        ):
            result = send_task(**options, producer=producer, add_to_parent=False)
        if self._existing_id is not None:
            result = copy_result(result, self._existing_id)
        if add_to_parent and (parent := self._app.current_worker_task):
            parent.add_trail(result)
        return result

    def _publish(
        self, producer: Any, publish: Callable[..., object], /, body: Any, **published: Any
    ) -> object:
        """Stand in for the producer's ``publish``, which gets the message as the signals have left it."""
        if self._has_message:  # This is its task-sent event.
            return None if self._existing_id is not None else publish(body, **published)
        self._has_message = True
        scope = self._select_eta(body, published["headers"])
        if self._declaration.key is None:
            args, kwargs = (body["args"], body["kwargs"]) if isinstance(body, dict) else body[:2]
            # What a signal adds must not fail the call. If JSON cannot hold it, the call equals no other.
            kwargs = {
                name: value if name in self._passed_keywords or is_encodable(value) else self._token
                for name, value in kwargs.items()
            }
            self._arguments = self._encode_arguments(args, kwargs)
            scope |= self._select_scope(kwargs, published)
        if self._arguments is None:
            return publish(body, **published)
        if scope:  # Likewise, a router may consume an option that JSON cannot hold.
            self._scope = encode_value(scope) if is_encodable(scope) else self._token
        with upstream.override_put(producer, self._put):
            return publish(body, **published)

    def _encode_arguments(self, args: Sequence[object], kwargs: Mapping[str, object]) -> str | None:
        """Return the part of the key that depends on the arguments, or None if the call is exempt."""
        try:
            if self._declaration.key is None:
                value: object = name_arguments(self._task, args, kwargs)
            else:
                value = to_plain(self._declaration.key(*args, **kwargs))
            return None if value is None else encode_value(value)
        except Exception as error:
            if self._kind != "call":
                return None  # It would not be dropped anyway, and an error would fail the job that publishes it.
            reason = truncate_line(repr(error))
            raise UniqueKeyError(
                f"cannot compute the key of task {self._task.name}: {reason}. "
                "Pass key=, a function that returns a JSON-serializable value"
            ) from error

    def _select_eta(self, body: Any, headers: Mapping[str, Any]) -> dict[str, object]:
        """Return the part of the scope that keeps a call from being dropped for a job of another time.

        A countdown names no time. And a job that is unique until its end must have no second one beside it.
        """
        if self._declaration.mode != "start" or self._options.get("countdown"):
            return {}
        eta = _parse_time_ms((body if isinstance(body, dict) else headers).get("eta"))
        return {"eta": eta} if eta and eta > 1000 * time.time() else {}

    def _select_scope(
        self, kwargs: Mapping[str, object], published: Mapping[str, Any]
    ) -> dict[str, object]:
        """Return the rest of the scope, and warn about what a signal adds to keep calls apart."""
        settings = _get_settings(self._app) or Settings()
        tenant_headers = (
            settings.fair_key_header,
            settings.fair_weight_header,
            settings.fair_concurrency_header,
            settings.group_key_header,
        )
        scope = select_scope(
            self._task, self._options, published, self._passed_headers, tenant_headers
        )
        if self._kind == "call":
            for kind, values, passed in (
                ("header", scope.get("headers", {}), self._passed_headers),
                ("keyword", kwargs, self._passed_keywords),
                ("option", scope, {*self._options, "headers"}),
            ):
                for name in values.keys() - passed:
                    warn_if_varying(self._task, f"{kind} {name}", values[name])
        return scope

    def _identify_scope(self, queue: str | None, task_id: str) -> str | None:
        """Return the part of the key that depends on the scope and on the queue, which is None with an exchange.

        A plain call to the task's usual queue has none, so that its message needs no header for it.
        """
        if self._kind == "retry":
            # A retry that names headers of its own has lost those of its job.
            parent = find_parent()
            is_own = parent and parent.headers.get("id") == task_id
            headers = parent.headers if parent and is_own else self._options.get("headers") or {}
            return str(headers.get(SCOPE_HEADER) or "") or None
        if self._declaration.key is not None or queue == get_task_queue(self._task, is_static=True):
            queue = None
        return hash_parts([queue, self._scope]) if queue or self._scope else None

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
        spans_queues = is_direct and not call.needs_queue
        if self._kind == "call" and spans_queues and hasattr(channel, "validate_unique_call"):
            channel.validate_unique_call(self._task, queue)  # Only a cluster's channel has it.
        if (batch := current_batch.get()) is not None:
            batch[queue, list_name].append(call)
        elif (job_id := call.resolve_job_id(channel, call.push(channel))) != call.id:
            self._existing_id = job_id

    def _identify_tenant(self, headers: Mapping[str, object]) -> list[str | None]:
        """Return the part of the key that depends on the tenant and the group.

        If either is unknown, calls that may be those of two tenants get different values. One tenant could otherwise
        get another's result.
        """
        settings = _get_settings(self._app)
        # The default key has all arguments, and so also the one that names the tenant. Another key may lack that.
        if settings is None or (IN_DOUBT_HEADER in headers and self._declaration.key):
            return [self._token]
        names = settings.fair_key_header, settings.group_key_header
        if UNRESOLVED_HEADER in headers:
            return [str(headers.get(name)) for name in (*names, UNRESOLVED_HEADER)]
        tenant, group = (
            None if headers.get(name) is None else str(headers[name]) for name in names
        )
        if group is not None:
            return [tenant, group]
        return [] if tenant is None else [tenant]

    def _build_call(self, queue: str, priority: int, envelope: dict[str, Any]) -> UniqueCall:
        """Describe the call for the script."""
        headers = envelope["headers"]
        properties = envelope["properties"]
        now = time.time()
        task_id = to_id(headers.get("id") or properties["correlation_id"])
        tenants = self._identify_tenant(headers)
        # An exchange may route the message to several queues, each of which needs its copy.
        is_direct = not properties["delivery_info"]["exchange"]
        identity = [
            get_task_name(self._task),
            tenants,
            None if is_direct else queue,
            self._arguments,
        ]
        envelope = {**envelope, "headers": {**headers}, "properties": {**properties}}
        envelope["headers"].pop(SCOPE_HEADER, None)  # The caller may pass on those of another job.
        if scope := self._identify_scope(queue if is_direct else None, task_id):
            identity.append(scope)
            envelope["headers"][SCOPE_HEADER] = scope
        envelope["properties"].setdefault(SENT_AT_PROPERTY, round(now, 3))
        eta, expires = (_parse_time_ms(headers.get(name)) for name in ("eta", "expires"))
        delay_ms = max(0, (eta or 0) - 1000 * now)
        key = hash_parts(identity)
        envelope[UNIQUE_FIELD] = UniqueClaim(key, self._token, self._declaration.mode).encode()
        fallback_eta = None
        if self._is_debounced:
            delay_ms = self._declaration.wait_ms
            due_at = round(now + delay_ms / 1000, 3)
            envelope["properties"][DUE_AT_PROPERTY] = due_at
            fallback_eta = datetime.fromtimestamp(due_at, UTC).isoformat()
        if self._declaration.mode == "debounce" and self._kind != "retry":
            envelope["headers"][AWAITED_HEADER] = self._is_awaited
        return UniqueCall(
            message=dumps(envelope),
            key=key,
            token=self._token,
            mode=self._declaration.mode,
            kind=self._kind,
            id=task_id,
            task=get_task_name(self._task),
            queue=queue,
            priority=priority,
            now_ms=math.floor(1000 * now),
            delay_ms=delay_ms,
            fallback_eta=fallback_eta,
            expires_at=expires,
            max_wait_ms=self._declaration.max_wait_ms,
            needs_queue=self._declaration.key is None,
            task_type=self._task,
        )


def has_readable_results(task: Task) -> bool:
    """Return whether any process can look up the states of a task's jobs."""
    return not task.ignore_result and stores_results(task.backend)


def has_result(task: Task, task_id: str) -> bool:
    """Return whether the result backend has a final state for a task id."""
    backend: Any = task.backend
    return backend.get_state(task_id) in states.READY_STATES


def _get_settings(app: Celery) -> Settings | None:
    """Return an app's settings, or None if one is invalid."""
    if app not in _settings:
        settings, errors = read_settings(app.conf)
        _settings[app] = None if errors else settings
    return _settings[app]


def _parse_time_ms(value: Any) -> float | None:
    """Convert an ISO 8601 header to a Unix time in milliseconds."""
    moment: Any = maybe_iso8601(value)
    return 1000 * maybe_make_aware(moment).timestamp() if moment else None
