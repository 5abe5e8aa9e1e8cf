"""The private names of Celery and Kombu that producers, stock workers, the admin API and the test helpers use."""

from __future__ import annotations

import threading
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from contextvars import ContextVar
from functools import partial
from typing import Any

from celery import Celery, Task, _state, current_app
from celery._state import _get_active_apps, _task_stack  # type: ignore[attr-defined]
from celery.backends.base import DisabledBackend
from kombu.utils.json import dumps

from celery_strategies.errors import unsupported_broker
from celery_strategies.utils import override_item
from celery_strategies.values import to_plain, to_plain_queue

#: Celery's ``send_task_message(producer, name, message, **options)``.
type TaskSender = Callable[..., object]

#: The tasks that are executing in the current thread, outermost first.
task_stack = _task_stack
#: In a coroutine, or in a thread that works for one: the contents of Celery's stacks, by their ``ContextStorage``.
context_stacks: ContextVar[dict[object, list[object]] | None] = ContextVar(
    "context_stacks", default=None
)
#: The attributes in which a task may have a result backend of its own. The option ``backend`` hides Celery's property.
TASK_BACKEND_ATTRIBUTES = ("backend", "_backend")
#: The option that Celery passes to the members of an eager chord, after 5.7.0.
EAGER_CHORD_OPTION = "_eager_chord_added"


def get_apps() -> list[Celery]:
    """Return the apps that exist in this process."""
    return list(_get_active_apps())


def unwrap_app(app: Any) -> Celery:
    """Return an app, or the app behind a proxy such as ``current_app``. Call this wherever an app enters the package.

    A proxy may have no weak references, and may stand for another app in the next thread. Each library's proxy has its
    own way to unwrap it, but all of them return the bound methods of the real object.
    """
    return app.set_current.__self__


def unwrap_task(task: Any) -> Task:
    """Return a task, or the task behind a proxy such as that of ``@shared_task``. See :func:`unwrap_app`."""
    return task.push_request.__self__


def unwrap_created_app(app: Any) -> Celery:
    """Unwrap an app, unless it is Celery's fallback app. A factory may then have yet to create the project's own."""
    unwrapped = unwrap_app(app)
    return app if unwrapped.main == "default" else unwrapped


@contextmanager
def keep_current_app() -> Iterator[None]:
    """Restore the current and the default app after a block, in which a module may create another."""
    current = unwrap_app(current_app)
    default = vars(_state)["default_app"]
    try:
        yield
    finally:
        current.set_current()
        if default is not None:
            default.set_default()


@contextmanager
def adopt_new_tasks(app: Celery) -> Iterator[None]:
    """Give an app the shared tasks that a block defines. Celery does that only until the app is finalized."""
    finalizers = vars(_state)["_on_app_finalizers"]
    known = set(finalizers)
    yield
    if app.finalized:  # type: ignore[attr-defined]
        for finalizer in finalizers - known:
            finalizer(app)


def wrap_pickled_settings(app: Any, wrap: Callable[[Any], object]) -> None:
    """Whenever an app is pickled or copied, pass its assigned settings and its configuration object through *wrap*."""

    def get_arguments() -> dict[str, object]:
        arguments = type(app).__reduce_keys__(app)
        return arguments | {name: wrap(arguments[name]) for name in ("changes", "config_source")}

    vars(app)["__reduce_keys__"] = get_arguments


def find_running_request() -> tuple[Task, object] | None:
    """Return the task and the request of the innermost job in ``task_stack``. A direct call of a task is not a job."""
    for task in reversed(task_stack.stack):
        for request in reversed(task.request_stack.stack):
            if not request.called_directly:
                return task, request
    return None


def has_context_stacks() -> bool:
    """Return whether the caller's ``task_stack`` is a copy, which ``copy_stacks_to_context`` has made."""
    return context_stacks.get() is not None


def forget_task_sender(app: Celery) -> None:
    """Make an app that has already published read its settings again at its next publish."""
    if "amqp" in vars(app):
        vars(app.amqp).pop("send_task_message", None)


def has_config_source(app: Celery) -> bool:
    """Return whether an app's loaded configuration comes from a module or an object."""
    return bool(vars(app)["_config_source"] is not None or app.loader.configured)


def make_queues_plain(app: Celery) -> None:
    """Give plain names to the queues that an app has collected before this package was imported."""
    for queues in (app.amqp.queues, app.amqp.queues.consume_from):
        for name in list(queues):
            queues[to_plain(name)] = to_plain_queue(queues.pop(name))


def has_queue_selection(app: Celery) -> bool:
    """Return whether the app's worker is restricted to specific queues, as with ``-Q``."""
    return app.amqp.queues._consume_from is not None


@contextmanager
def override_priority_steps(
    producer: Any, get_steps: Callable[[str], Sequence[int] | None]
) -> Iterator[None]:
    """Make a producer map priorities to Redis lists with each queue's own steps inside the block.

    The channel is modified only during each publish attempt, because other apps share it and
    because Kombu replaces it before a retry.

    Args:
        producer: A ``kombu.Producer``. Producers of other transports are unaffected.
        get_steps: Called with the name of each queue that receives the message. Returns the
            priorities that have their own list, in ascending order, or None for the transport's.
    """
    publish = producer._publish

    def publish_with_steps(*args: object) -> object:
        """Make one attempt to publish, with the custom steps on the current channel."""
        channel = producer.channel
        original_steps = getattr(channel, "priority_steps", None)
        if original_steps is None:
            return publish(*args)
        get_list = channel._q_for_pri

        def get_list_with_steps(queue: str, priority: int) -> str:
            """Return the list for the message in one queue. An exchange may route it to several."""
            channel.priority_steps = get_steps(queue) or original_steps
            return get_list(queue, priority)

        try:
            with override_item(vars(channel), "_q_for_pri", get_list_with_steps):
                return publish(*args)
        finally:
            channel.priority_steps = original_steps

    with override_item(vars(producer), "_publish", publish_with_steps):
        yield


@contextmanager
def override_queue_size(channel: Any, size: int) -> Iterator[None]:
    """Make a channel report this size inside the block. On Redis, an empty queue does not exist."""
    with (
        override_item(vars(channel), "_size", lambda _: size),
        override_item(vars(channel), "_has_queue", lambda *_, **__: size > 0),
    ):
        yield


@contextmanager
def hide_lists(channel: Any) -> Iterator[None]:
    """Keep a Redis channel from deleting the lists of any queue inside the block."""
    with override_item(vars(channel), "priority_steps", []):
        yield


def consume_priorities(channel: Any, priorities: Iterable[int]) -> None:
    """Make a Redis channel also fetch from the lists of these priorities. Other transports are unaffected.

    The channel still restores messages to the lists of its own steps, which every worker consumes.
    """
    if not hasattr(channel, "_brpop_start"):
        return
    steps = sorted({*channel.priority_steps, *priorities})

    def call_with_steps(
        method: Callable[..., object], /, *args: object, **kwargs: object
    ) -> object:
        with override_item(vars(channel), "priority_steps", steps):
            return method(*args, **kwargs)

    # After Kombu 5.7.0, _put_back finds a message's list by its position among the lists of _brpop_start.
    for name in ("_brpop_start", "_put_back"):
        if method := getattr(channel, name, None):
            setattr(channel, name, partial(call_with_steps, method))


def get_destination(channel: Any, queue: str, envelope: dict[str, Any]) -> tuple[str, int]:
    """Return the name, without the key prefix, and the priority of the list to which Kombu would push a message."""
    priority = channel._get_message_priority(envelope, reverse=False)
    return channel._q_for_pri(queue, priority), channel.priority(priority)


@contextmanager
def capture_messages(
    channel: Any, messages: defaultdict[tuple[str, str], list[Any]]
) -> Iterator[None]:
    """Collect the messages published inside the block instead of sending them.

    Unlike ``Producer.batch()``, this does not require Kombu 5.7.

    Args:
        channel: A channel of Kombu's Redis transport.
        messages: Receives the serialized messages by queue and Redis list name, oldest first.
    """

    def capture(queue: str, message: dict[str, object], **_: object) -> None:
        messages[queue, get_destination(channel, queue, message)[0]].append(dumps(message))

    with override_item(vars(channel), "_put", capture):
        yield


@contextmanager
def override_put(producer: Any, put: Callable[[Any, str, dict[str, Any]], None]) -> Iterator[None]:
    """Make a producer pass its messages to a function inside the block, instead of pushing them to Redis lists.

    Args:
        producer: A ``kombu.Producer``.
        put: Called in each attempt with the channel, and with each queue that receives the message and its envelope.

    Raises:
        ImproperlyConfigured: The transport is not Redis.
    """
    publish = producer._publish

    def publish_through(*args: object) -> object:
        """Make one attempt to publish, with the function on the current channel."""
        channel = producer.channel
        if not hasattr(channel, "_q_for_pri"):
            raise unsupported_broker(producer.connection.transport.driver_type)
        with override_item(
            vars(channel), "_put", lambda queue, envelope, **_: put(channel, queue, envelope)
        ):
            return publish(*args)

    with override_item(vars(producer), "_publish", publish_through):
        yield


@contextmanager
def confine_topics(producer: Any, queue: str) -> Iterator[None]:
    """Make a producer's messages to a topic exchange reach only one queue inside the block, whatever their keys."""
    publish = producer._publish

    def publish_to_queue(*args: object) -> object:
        """Make one attempt to publish, with the route on the current channel."""
        channel = producer.channel
        find_queues = channel._lookup

        def look_up(exchange: str, *rest: object) -> object:
            is_topic = channel.typeof(exchange).type == "topic"
            return [queue] if is_topic else find_queues(exchange, *rest)

        with override_item(vars(channel), "_lookup", look_up):
            return publish(*args)

    with override_item(vars(producer), "_publish", publish_to_queue):
        yield


def flush_batch(producer: Any) -> None:
    """Send the messages that an open ``Producer.batch()`` holds, if any. Kombu has batches from version 5.7 on."""
    if batch := getattr(getattr(producer, "_batch_local", None), "current", None):
        batch.flush()


def keep_connection_after(producer: Any, error_class: type[Exception]) -> None:
    """Let a producer keep its connection if an error of some class leaves ``app.producer_or_acquire()``.

    Kombu takes every error for a broken connection, so the next publish would have to connect again.
    """

    def exit_producer(kind: object, error: BaseException | None, traceback: object) -> None:
        if isinstance(error, error_class):
            kind = error = traceback = None
        type(producer).__exit__(producer, kind, error, traceback)

    # Unlike a ``with`` statement, Celery looks this method up on the instance.
    vars(producer)["__exit__"] = exit_producer


def get_envelope(message: Any) -> dict[str, Any]:
    """Return the decoded envelope of a message that one of Kombu's virtual transports has received, or an empty one."""
    return getattr(message, "_raw", {})


def get_registered_task(app: Celery, name: str) -> Any:
    """Return a task of an app, or None. Decorated tasks exist once the app is finalized, as ``.delay()`` would do."""
    is_lazy = vars(app)["autofinalize"] and not vars(app)["finalized"]
    return (app.tasks if is_lazy else vars(app)["_tasks"]).get(name)


def has_wrapping_annotation(app: Celery, name: str) -> bool:
    """Return whether ``task_annotations`` has an entry such as ``"@run"`` for a task. This binds and caches nothing."""
    setting = app.conf.task_annotations
    return any(
        attribute.startswith("@")
        for by_task in (setting if isinstance(setting, list | tuple) else [setting])
        if isinstance(by_task, Mapping)
        for attribute in (*by_task.get(name, ()), *by_task.get("*", ()))
    )


def stores_results(backend: Any) -> bool:
    """Return whether the states of jobs can be read from a result backend by any process."""
    return bool(backend.persistent) and not isinstance(backend, DisabledBackend)


def get_existing_backend(app: Any) -> Any:
    """Return the current thread's result backend, or None if it has not been created yet."""
    return app._backend


def set_backend(app: Any, backend: Any) -> None:
    """Make a result backend that of the current thread."""
    app._backend = backend


@contextmanager
def forget_connections(app: Celery) -> Iterator[None]:
    """Make an app create new connection pools and result backends inside the block."""
    with (
        override_item(vars(app), "_pool", None),
        override_item(vars(app), "_backend_cache", None),
        override_item(vars(app), "_local", threading.local()),
        override_item(vars(app.amqp), "_producer_pool", None),
    ):
        yield


def stop_result_consumer(backend: Any) -> None:
    """End the subscriptions of Celery's Redis backend for good."""
    backend.result_consumer.stop()
    # A result that is collected later would otherwise connect again to unsubscribe.
    backend.result_consumer._pubsub = None
