"""Admission: the gates that a fetched job must pass before Celery runs it.

A gate returns None to let the job pass, or the outcome with which its delivery ends instead. ``GATES``, at the end of
this module, gives their order. Those of the features follow.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Literal

from celery import Celery, Task
from celery.exceptions import InvalidTaskError
from celery.utils.log import get_logger
from celery.utils.time import maybe_iso8601, maybe_make_aware
from celery.worker import state

from celery_strategies.broker.constants import SEQUENCE_HEADER
from celery_strategies.broker.models import (
    Admission,
    CancelReason,
    FailureCause,
    LimitId,
    Placement,
    RecordState,
    RequeueReason,
    TaskLimit,
)
from celery_strategies.broker.models.ids import normalize_tenant
from celery_strategies.broker.models.stats import encode_stats_entry
from celery_strategies.consumer.outcomes import (
    Aborted,
    Discarded,
    Outcome,
    Requeued,
    Scheduled,
    Throttled,
    postpone,
)
from celery_strategies.errors import LimitError
from celery_strategies.publishing.limits import JobLimitError, has_limits
from celery_strategies.publishing.tenant import parse_tenant_name
from celery_strategies.settings import LimitRule, Settings
from celery_strategies.worker.execution.delivery import TaskDelivery
from celery_strategies.worker.execution.failures import get_private_tasks
from celery_strategies.worker.execution.requests import get_arguments
from celery_strategies.worker.execution.secrets import may_be_hidden
from celery_strategies.worker.execution.tasks import has_custom_strategy

logger = get_logger(__name__)

#: Seconds by which a job of an unknown task is postponed. The delay grows by a tenth of the time already waited.
MIN_UNKNOWN_TASK_DELAY = 1
MAX_UNKNOWN_TASK_DELAY = 30

#: Returns the limits that a task declares for a job with these arguments and this tenant. Raises LimitError.
type LimitFunction = Callable[[Sequence[object], Mapping[str, object], str | None], list[TaskLimit]]


@dataclass(slots=True)
class Call:
    """What a message asks for."""

    task_name: str
    #: The headers of the message, or with task protocol 1 its body.
    fields: Mapping[str, Any]
    #: None if the task has no limits.
    get_limits: LimitFunction | None = None
    #: None if this process does not know the task.
    task: Task | None = None


type Gate = Callable[[TaskDelivery, Call], Outcome | None]


def admit(delivery: TaskDelivery, call: Call, gates: Iterable[Gate]) -> Outcome | None:
    """Return the outcome of the first gate that stops a job, or None if the job passes all of them.

    Raises:
        InvalidTaskError: The job's ETA or expiry cannot be parsed.
    """
    for gate in gates:
        if outcome := gate(delivery, call):
            return outcome
    return None


def get_prompt_tasks(app: Celery, settings: Settings) -> tuple[str, ...]:
    """Return the tasks whose ordinary jobs pass every gate, and are acked early. A fetch makes that ack.

    A private task is not among them, because a failure would delete a job that may never have reached its slot.
    """
    private_tasks = get_private_tasks(app)
    return tuple(
        name
        for name, task in app.tasks.items()
        if name not in private_tasks
        and not (task.acks_late or has_limits(task, settings.limits) or has_custom_strategy(task))
    )


def schedule_undecoded(delivery: TaskDelivery) -> Scheduled | None:
    """Return the outcome of a job whose headers show that it must wait for its ETA.

    Decoding the body runs the app's code. That is left to the slot which gets the job when it is due.
    """
    message = delivery.message
    headers = message.headers
    if not (headers.get("eta") and "task" in headers):
        return None
    if message.content_type not in (message.accept or ()):
        return None  # A producer with the wrong serializer should be noticed now.
    gates = (discard_if_expired_or_revoked, wait_for_eta)
    outcome = admit(delivery, Call(headers["task"], headers), gates)
    return outcome if isinstance(outcome, Scheduled) else None


def undo_wrong_ack(delivery: TaskDelivery, call: Call) -> Outcome | None:
    """Have a prompt job fetched anew if its task has gained a limit or ``acks_late`` since the worker's start.

    The task's jobs then take two round trips, even if the limit is removed again.
    """
    if not (delivery.reservation.is_prompt and call.task):
        return None
    if not (call.get_limits or call.task.acks_late):
        return None
    worker_id, name = delivery.context.worker_id, call.fields["task"]
    delivery.slot.call_with_retry(lambda store: store.remove_prompt_task(worker_id, name))
    return Requeued(RequeueReason.NOT_STARTED)


def discard_if_expired_or_revoked(delivery: TaskDelivery, call: Call) -> Outcome | None:
    """Stop a job that Celery will discard, so that it waits for nothing. Celery itself checks revoked stamps."""
    task_id = call.fields.get("id")
    expires = call.fields.get("expires")
    has_expired = (
        expires and not delivery.terms.resumes and _parse_time(expires, "expires") < time.time()
    )
    if delivery.reservation.is_cancelled:
        # Not through Celery's set of revoked ids, which would also stop later jobs with this id.
        delivery.terms.run_instead = lambda _: delivery.report_cancellation(CancelReason.REVOKED)
        return Discarded(RecordState.CANCELLED)
    # A job that expires just after this check is discarded by Celery, and is not counted as expired.
    if has_expired:
        return Discarded(RecordState.EXPIRED, encode_stats_entry("expired", call.task_name))
    return Discarded(RecordState.CANCELLED) if task_id in state.revoked else None


def wait_for_eta(delivery: TaskDelivery, call: Call) -> Outcome | None:
    """Schedule a job whose ETA is in the future. The retry of an ordered job keeps its position meanwhile."""
    fields = call.fields
    if not (eta := fields.get("eta")):
        return None
    delivery.terms.eta = due_at = _parse_time(eta, "ETA")
    if due_at <= time.time():
        return None
    if fields.get("retries") and fields.get(SEQUENCE_HEADER) == delivery.reservation.sequence_id:
        return Scheduled(due_at, Placement.KEEP_POSITION)
    return Scheduled(due_at, Placement.FRONT)


def wait_for_pause_and_limits(delivery: TaskDelivery, call: Call) -> Outcome | None:
    """Acquire all of a job's task limits, or throttle it. The pause of a task is a limit without capacity."""
    if call.get_limits:
        args, kwargs = get_arguments(delivery.message.payload)
        header = delivery.envelope["headers"].get(delivery.context.settings.fair_key_header)
        tenant = parse_tenant_name(header)
        try:
            delivery.terms.limits = call.get_limits(
                args, kwargs, tenant and normalize_tenant(tenant)
            )
        except LimitError as error:
            if isinstance(error, JobLimitError) and may_be_hidden(delivery.message):
                logger.error("%s", error)  # Only the log may have the message.
                return Aborted(error.summary, FailureCause.ERROR)
            return Aborted(str(error), FailureCause.ERROR)
    limits = [*_get_pause(delivery, call), *delivery.terms.limits, *delivery.terms.extra_limits]
    # If the job waited for a limit that the task no longer has, acquiring no limits removes the old rule.
    is_needed = limits or delivery.reservation.throttled_by or delivery.terms.resumes
    return _acquire(delivery, limits) if is_needed else None


def wait_for_pause(delivery: TaskDelivery, call: Call) -> Outcome | None:
    """Throttle a job whose task is paused, without touching its other limits."""
    pause = _get_pause(delivery, call)
    return _acquire(delivery, pause) if pause else None


def wait_for_other_worker(delivery: TaskDelivery, call: Call) -> Outcome | None:
    """Postpone a job whose task is unknown here, until ``strategies_unknown_task_grace`` has passed."""
    context = delivery.context
    slot = delivery.slot
    queue = delivery.reservation.queue
    if call.task_name in context.config.task_names:
        # Only this process lacks the task, as a spawned child may. The job would wait for this very worker.
        return None
    task_id = str(call.fields.get("id"))
    grace_ms = int(context.settings.unknown_task_grace * 1000)
    waited_ms = slot.call_with_retry(
        lambda store: store.track_unknown_task(delivery.reservation.tag, call.task_name, grace_ms)
    )
    if waited_ms is None:
        return None
    if not waited_ms:
        logger.warning(
            "Task %s[%s] is not registered on this worker. Postponing the job",
            call.task_name,
            task_id,
        )
    if delivery.reservation.fencing_token:  # No other worker could fetch the job.
        slot.call_with_retry(lambda store: store.release_locks(context.worker_id, [queue]))
    delay = min(MIN_UNKNOWN_TASK_DELAY + waited_ms / 10_000, MAX_UNKNOWN_TASK_DELAY)
    return postpone(delay)


def _get_pause(delivery: TaskDelivery, call: Call) -> list[TaskLimit]:
    """Return the limit that holds back a task's jobs if the task may be paused, else no limit."""
    paused = delivery.reservation.paused_tasks
    if paused and call.task_name.encode(errors="replace") in paused:
        return [TaskLimit(str(LimitId.for_task_pause(call.task_name).name), LimitRule())]
    return []


def _acquire(delivery: TaskDelivery, limits: list[TaskLimit]) -> Throttled | None:
    """Acquire all of these limits, or else let the job wait for them in Redis."""
    if delivery.is_broadcast_copy:
        # Every worker runs its own copy, so none may use another's share of Celery's rate_limit.
        worker_id = delivery.context.worker_id
        limits = [
            limit._replace(name=f"{limit.name}[{worker_id}]") if limit.per_worker else limit
            for limit in limits
        ]
    admission = delivery.slot.call_with_retry(
        lambda store: store.acquire_limits(
            delivery.reservation.tag, limits, resumes=delivery.terms.resumes
        )
    )
    if (
        admission
        and delivery.reservation.throttled_by
        and any(limit.cost is not None for limit in limits)
    ):
        # The fetch has set the timer of the next waiter for a cost of 1, and this call has moved it.
        delivery.slot.request_promotion()
    delivery.terms.locks = [limit for limit in limits if limit.is_lock]
    delivery.terms.has_kept_locks = admission is Admission.ADMITTED
    return None if admission else Throttled()


def _parse_time(value: Any, name: Literal["ETA", "expires"]) -> float:
    """Return an ISO 8601 field of a task message as a Unix time in seconds."""
    try:
        moment: Any = maybe_iso8601(value)
        return maybe_make_aware(moment).timestamp()
    except (AttributeError, TypeError, ValueError) as error:
        raise InvalidTaskError(f"invalid {name} value {value!r}: {error}") from error


#: The gates of a job, in order. Those that use something up come last, so that a job which is stopped has used nothing.
GATES = (undo_wrong_ack, discard_if_expired_or_revoked, wait_for_eta, wait_for_pause_and_limits)
#: The gates of a job whose task this worker does not know. Celery rejects a job that passes them.
UNKNOWN_TASK_GATES = (wait_for_eta, wait_for_pause, wait_for_other_worker)
