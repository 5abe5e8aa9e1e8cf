"""Read a job's return value from the result backend. It is hidden for a task with ``keep_failed=False``."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from celery import Celery, states
from celery.utils.saferepr import saferepr
from celery.utils.time import maybe_iso8601

from celery_strategies.admin.connection import import_task_names
from celery_strategies.admin.jobs.custom_states import read_backend
from celery_strategies.admin.models import Job
from celery_strategies.admin.snapshot import JobState
from celery_strategies.errors import StrategiesError
from celery_strategies.worker.execution.failures import CLOCK_TOLERANCE, get_private_tasks

#: In characters.
MAX_RESULT_LENGTH = 2000


def read_result(app: Celery, task_id: str, job: Job | None) -> str:
    """Return a shortened ``repr`` of a return value. *job* is None if the broker does not have the job any more."""
    if job and job.state is not JobState.SUCCEEDED:
        raise StrategiesError(f"the job has no return value: its state is {job.state.value}")
    if job and job.has_hidden_arguments:
        raise StrategiesError("the return value is hidden, as the job's arguments are")
    if not (app.backend_cls or app.conf.result_backend):
        raise StrategiesError(
            "no result backend is configured: if your app has one, name the app with -A"
        )
    meta = read_backend(app, [task_id], dict).get(task_id)
    if meta is None:
        raise StrategiesError("the result backend cannot be read")
    if meta.get("status") != states.SUCCESS:
        raise StrategiesError(
            "the result backend has no return value: the task may ignore its result, or that has expired"
        )
    if job and _is_from_another_time(meta, job):
        raise StrategiesError("the stored return value is that of another job with the same id")
    if not job and _may_be_private(app, meta.get("name")):
        raise StrategiesError(
            "the return value is hidden, because it may be that of a task with keep_failed=False"
        )
    text = saferepr(meta.get("result"), maxlen=MAX_RESULT_LENGTH, maxlevels=8)
    return text if len(text) <= MAX_RESULT_LENGTH else f"{text[:MAX_RESULT_LENGTH]}..."


def _is_from_another_time(meta: Mapping[str, Any], job: Job) -> bool:
    """Return whether a result was not stored when a job ended. A time without a zone shows nothing."""
    done_at = maybe_iso8601(meta.get("date_done"))
    if not (done_at and done_at.tzinfo and job.started_at and job.finished_at):
        return False
    return (
        not job.started_at - CLOCK_TOLERANCE
        < done_at.timestamp()
        < job.finished_at + CLOCK_TOLERANCE
    )


def _may_be_private(app: Celery, task: str | None) -> bool:
    """Return whether a task may have ``keep_failed=False``. A result names its task only with ``result_extended``."""
    import_task_names(app)
    private = get_private_tasks(app)
    # Celery's own tasks, such as starmap, return the values of other tasks.
    return task in private if task and not task.startswith("celery.") else bool(private)
