"""The few changes to the app that tasks and Celery's consumer must see. They last only while the pool runs."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from contextvars import ContextVar
from functools import partial, wraps
from typing import Any

from celery import Celery, signals
from celery.app.defaults import DEFAULTS
from celery.utils.log import get_logger
from kombu.exceptions import OperationalError

from celery_strategies.broker.constants import CHECKPOINT_PROPERTY, LAST_ERROR_PROPERTY
from celery_strategies.broker.full_redis import allow_continuations_when_full
from celery_strategies.broker.margin import continues_job
from celery_strategies.broker.models import Checkpoint, with_sequence_header
from celery_strategies.broker.stalls import DefaultTimeout, wait_for_stalls
from celery_strategies.execution import upstream
from celery_strategies.execution.coroutines import defer_retry
from celery_strategies.execution.current import get_current_delivery
from celery_strategies.execution.delivery import TaskDelivery, find_delivery, note_raised_exception
from celery_strategies.execution.failures import decode_again, describe_retry, find_task_names
from celery_strategies.execution.publishers import (
    is_publishing,
    mark_publisher,
    mark_publishing_methods,
)
from celery_strategies.execution.results import patch_store_result, unpatch_store_result
from celery_strategies.utils import override_item

logger = get_logger(__name__)

#: In seconds. Without these, Celery notices a silent connection after a minute, or never.
DEFAULT_TRANSPORT_OPTIONS = {"socket_timeout": DefaultTimeout(5), "health_check_interval": 3}
#: A retry that cannot be published fails. This policy tries for a minute; Celery's gives up after half a second.
DEFAULT_PUBLISH_RETRY_POLICY = {
    "max_retries": 60,
    "interval_start": 0,
    "interval_step": 0.2,
    "interval_max": 1,
}
#: Seconds to wait before each further attempt to publish a retry.
REPUBLISH_DELAYS = (0, 1, 3)

#: Set while the main process reports the death of a child, whose job ``retry_on_worker_lost`` may retry.
lost_job_checkpoint: ContextVar[Checkpoint | None] = ContextVar("lost_job_checkpoint", default=None)


@contextmanager
def override_app(app: Celery) -> Iterator[None]:
    """Apply the changes inside the block."""
    settings = {
        # A reservation survives the loss of a connection, so Celery must not cancel the job.
        "worker_cancel_long_running_tasks_on_connection_loss": False,
        "broker_transport_options": {
            **DEFAULT_TRANSPORT_OPTIONS,
            **(app.conf.broker_transport_options or {}),
        },
    }
    mark_publishing_methods()
    wait_for_stalls(is_publishing)
    allow_continuations_when_full()
    changes: Any = app.conf.changes
    with ExitStack() as stack:
        for name, value in settings.items():
            stack.enter_context(override_item(changes, get_first_key(app, name), value))
        stack.enter_context(override_item(vars(app), "send_task", _wrap_send_task(app)))
        # Each thread has a backend of its own.
        create_backend = upstream.get_backend_factory(app)
        stack.enter_context(
            override_item(vars(app), "_get_backend", lambda: patch_store_result(create_backend()))
        )
        stack.callback(unpatch_store_result, patch_store_result(app.backend))
        # Another worker in this process may connect and disconnect the same function.
        receiver = partial(note_raised_exception)
        signals.task_failure.connect(receiver, weak=False)
        stack.callback(signals.task_failure.disconnect, receiver)
        yield


def _continues_job(name: str, options: dict[str, Any]) -> bool:
    """Return whether a task that the caller publishes retries, replaces or follows the current job.

    A job's other calls get no margin on a full Redis: one that publishes in a loop would leave none for the rest.
    Outside a job, a worker publishes the errbacks of those that it has lost or given up on.
    """
    delivery = get_current_delivery()
    takes_over = options.get("retries") or options.get("replaced_task_nesting")
    if takes_over or not isinstance(delivery, TaskDelivery):
        return True
    body = decode_again(delivery.message)
    embedded = body if isinstance(body, dict) else body[2:]
    return name == "celery.chord_unlock" or name in find_task_names(embedded)


def get_first_key(app: Celery, setting: str) -> str:
    """Return the spelling of a setting that Celery looks up first. With a namespace, that is the prefixed one."""
    namespace: str | None = vars(app)["namespace"]
    if not namespace:
        return setting
    key = f"{namespace.removesuffix('_')}_{setting}"
    return key.upper() if namespace.isupper() else key.lower()


def _annotate_retry(delivery: TaskDelivery, name: str, options: dict[str, Any]) -> dict[str, Any]:
    """Return the options of a job's retry, with the job's ordered sequence, its checkpoint, and the retry's cause."""
    # chord_unlock retries until the chord's members have run, and those may be behind it in its sequence.
    sequence_id = None if name == "celery.chord_unlock" else delivery.reservation.sequence_id
    options = {**options, "headers": with_sequence_header(options.get("headers"), sequence_id)}
    if (cause := upstream.find_retry_cause()) is not None:
        options[LAST_ERROR_PROPERTY] = describe_retry(delivery.request.task, cause)
    if delivery.checkpointer is not None:
        options[CHECKPOINT_PROPERTY] = delivery.checkpointer.get_latest()._asdict()
    return options


def _annotate_lost_job(options: dict[str, Any]) -> dict[str, Any]:
    """Return the options of a call, with the job's checkpoint if the call retries the job of a dead child."""
    if not options.get("retries") or (checkpoint := lost_job_checkpoint.get()) is None:
        return options
    return {**options, CHECKPOINT_PROPERTY: checkpoint._replace(run_time=None)._asdict()}


def _wrap_send_task(app: Celery) -> Callable[..., object]:
    """Return an ``app.send_task`` that outlasts an outage, and that tells the delivery about a retry.

    Kombu gives up at the second connection error of one publish, before its retry policy is exhausted. It also raises
    AttributeError if it has reconnected while declaring the queue, because it then publishes on the old channel. Celery
    would reject a job whose retry fails in these ways, so the retry is published again with a new producer.
    """
    celery_send_task = mark_publisher(app.send_task, should_wait=True)
    has_own_policy = app.conf.task_publish_retry_policy != DEFAULTS["task_publish_retry_policy"]

    def send_task(name: str, *args: object, **options: Any) -> object:
        """Publish a task, within the margin of a full Redis if it continues a job."""
        token = continues_job.set(partial(_continues_job, name, options))
        try:
            return celery_send_task(name, *args, **options)
        finally:
            continues_job.reset(token)

    def send_task_persistently(name: str, *args: object, **options: Any) -> object:
        """Publish a task with the longer retry policy. Repeat the attempt if a retry cannot be published."""
        if not has_own_policy:
            options["retry_policy"] = {
                **DEFAULT_PUBLISH_RETRY_POLICY,
                **(options.get("retry_policy") or {}),
            }
        may_repeat = options.get("retries") and options.get("retry", app.conf.task_publish_retry)
        if may_repeat:
            for delay in REPUBLISH_DELAYS:
                try:
                    return send_task(name, *args, **options)
                except (OperationalError, AttributeError) as error:
                    logger.warning(
                        "Cannot publish the retry of task %s: %r. Trying again", name, error
                    )
                    time.sleep(delay)
        return send_task(name, *args, **options)

    @wraps(celery_send_task)
    def send_task_and_record_retry(name: str, *args: object, **options: Any) -> object:
        """Publish a task. A running job's retry goes through its delivery, and in a coroutine is deferred."""
        # Before the publish, after which another slot may run the retry under the same id.
        delivery = find_delivery(options.get("task_id")) if options.get("retries") else None
        if delivery is None:
            return send_task_persistently(name, *args, **_annotate_lost_job(options))
        options = _annotate_retry(delivery, name, options)
        send = partial(send_task_persistently, name, *args, **options)
        has_eta = bool(options.get("countdown") or options.get("eta"))
        publish = partial(delivery.publish_retry, send, has_eta=has_eta)
        if defer_retry(publish):
            return None  # Task.retry() ignores the result.
        return publish()

    return send_task_and_record_retry
