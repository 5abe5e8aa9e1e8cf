"""Let a job that runs twice continue its workflow once.

A job has two copies if its worker has lost its lease and runs on, or if it is delivered again after its end. A copy
leaves out what another has *marked* as done. It reads the marks with the call that asks whether it is cancelled, and
writes its own only if there may be another copy. So a job that runs once costs no further call.

A mark is written after the deed, so a crash repeats a step rather than loses it. No copy is silenced in advance,
because the other may expire, fail or raise ``Ignore``. For the same reason, a retry marks nothing, but becomes a copy.

Many tasks return None at once if their own lock is taken. So the steps that such a copy has published are published
again for a copy that returns a value. Values are not compared, because two timestamps would always differ.

If a second copy's process dies, or meets a hard time limit, both the errbacks and the callbacks may be called. If such
a job was also revoked, it ends as revoked, and is not kept as failed.
"""

from __future__ import annotations

import hashlib
import math
import time
from collections.abc import Iterable
from contextlib import suppress
from typing import Any

from celery.exceptions import TaskPredicate
from celery.utils.log import get_logger

from celery_strategies.broker.connection import ConnectionLost
from celery_strategies.broker.constants import (
    COPY_PROPERTY,
    OPERATOR_RETRIES_PROPERTY,
    SENT_AT_PROPERTY,
)
from celery_strategies.broker.models import RunStatus
from celery_strategies.consumer.delivery import Delivery
from celery_strategies.consumer.slot import Slot
from celery_strategies.publishing.hidden_arguments import find_signatures
from celery_strategies.worker.execution.states import TraceResult

logger = get_logger(__name__)

#: The fields of a request with the jobs that its success publishes.
STEPS = ("chain", "callbacks")


class Copies:
    """What one delivery knows of the other copies of its job, and what it has yet to tell them."""

    def __init__(self, delivery: Delivery) -> None:
        properties = delivery.message.properties
        inherited = properties.get(COPY_PROPERTY)
        if isinstance(inherited, str) and inherited:
            self.id, _, self._round = inherited.partition(":")
        else:
            self.id, self._round = _identify_message(delivery), ""
        is_retried_by_operator = properties.get(OPERATOR_RETRIES_PROPERTY)
        if is_retried_by_operator:
            self._round = str(properties.get(SENT_AT_PROPERTY))
        info: object = delivery.message.delivery_info
        is_redelivered = isinstance(info, dict) and info.get("redelivered")
        self._may_exist = bool(inherited or is_retried_by_operator or is_redelivered)
        self._found = frozenset[str]()
        #: When Redis has last answered, in ``time.monotonic()`` seconds.
        self._checked_at = -math.inf
        #: The marks for what the tracer is about to do, and whether that is the handling of a failure.
        self._planned = set[str]()
        self._is_failing = False
        #: The marks for what is done, until they are sent.
        self._done = set[str]()

    def update(self, status: RunStatus | None) -> None:
        """Take in the answer of Redis. None stands for no answer."""
        if status is None or status.is_lost or status.marks:
            self._may_exist = True
        if status is not None:
            self._found = status.marks
            self._checked_at = time.monotonic()

    def get_retry_properties(self) -> dict[str, object]:
        """Return the message properties that make the job's retry one of its copies, if it may have any."""
        return {COPY_PROPERTY: f"{self.id}:{self._round}"} if self._may_exist else {}

    def prepare_success(self, request: Any, has_value: bool) -> None:
        """Take from the tracer's *request* the steps that another copy has sent, and a chord that has its result.

        *has_value* says whether this copy has returned something other than None.
        """
        marks = {}
        for name in (name for name in (*STEPS, "chord") if getattr(request, name)):
            is_final = has_value or not _may_repeat(request, name)
            marks[name] = self._get_mark(name) if is_final else f"{name} after None"
        self._leave_out(
            request, [name for name in marks if self._is_marked(name) or marks[name] in self._found]
        )
        self._planned = {*marks.values(), self._get_mark("outcome")}

    def prepare_failure(self, request: Any) -> None:
        """Keep the tracer's *request* from failing a workflow in which another copy has already succeeded or failed."""
        parts = ["chord"] if request.chord else []
        self._leave_out(request, filter(self._is_marked, parts))
        if self._is_marked("outcome"):
            self._leave_out(request, ("errbacks", "chain"))
        self._planned = {*map(self._get_mark, (*parts, "outcome"))}
        self._is_failing = True

    def is_replaced(self, request: Any) -> bool:
        """Return whether another copy has published a replacement, or the steps that a replacement would take over."""
        steps = [name for name in STEPS if getattr(request, name)]
        has_continued = steps and self._is_marked("outcome") and all(map(self._is_marked, steps))
        return bool(has_continued) or self._is_marked("replacement")

    def note_replacement(self, request: Any) -> None:
        """Note that the job has published its replacement, which has taken over its workflow."""
        parts = [name for name in (*STEPS, "chord") if getattr(request, name)]
        self._done.update(map(self._get_mark, (*parts, "outcome", "replacement")))

    def note_result(self, result: TraceResult | None, slot: Slot) -> None:
        """Mark what the tracer has done, if the job may have another copy."""
        is_as_planned = result and bool(result.failed) == self._is_failing
        if result and is_as_planned and not isinstance(result.error, TaskPredicate):
            self._done |= self._planned
        # A slow publish, or a slow handler of the task, may have outlasted the lease.
        is_stale = time.monotonic() > self._checked_at + slot.context.settings.short_lease / 2
        if self._may_exist or is_stale:
            self.send_marks(slot)

    def send_marks(self, slot: Slot) -> None:
        """Send the marks that Redis lacks, and wait for it as the job's ack would."""
        marks, self._done = self._done - self._found, set()
        if marks:
            with suppress(ConnectionLost):  # The worker stops, and another copy repeats the steps.
                slot.call_with_retry(
                    lambda store: store.mark_copies(self.id, marks), has_started=True
                )

    def _get_mark(self, name: str) -> str:
        """Return a mark. An operator's retry begins a new round: its chord waits for it, and it may fail again."""
        return name if name in STEPS else f"{name}:{self._round}"

    def _is_marked(self, name: str) -> bool:
        return self._get_mark(name) in self._found

    @staticmethod
    def _leave_out(request: Any, names: Iterable[str]) -> None:
        """Clear some fields of a request, and log that."""
        if cleared := [name for name in names if getattr(request, name)]:
            vars(request).update(dict.fromkeys(cleared))
            logger.warning(
                "Task %s[%s] has run twice. This copy leaves its %s to the other, which has ended first",
                request.task,
                request.id,
                " and ".join(cleared),
            )


def _may_repeat(request: Any, name: str) -> bool:
    """Return whether some steps lead into no chord. Celery 5.6 would count a repeated member twice."""
    signatures = find_signatures(getattr(request, name))
    return not request.chord and not any(
        each.get("subtask_type") == "chord" or (each.get("options") or {}).get("chord")
        for each in signatures
    )


def _identify_message(delivery: Delivery) -> str:
    """Return what only the deliveries of one published message have in common. Apps reuse task ids."""
    # An exchange puts the same message into several queues, and each of those has a job of its own.
    task_id = delivery.reservation.reference.partition(b"\0")[0]
    identity = repr((delivery.reservation.queue, task_id, delivery.published_tag))
    return hashlib.sha1(identity.encode(), usedforsecurity=False).hexdigest()
