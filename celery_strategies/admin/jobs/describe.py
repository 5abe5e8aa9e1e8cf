"""Turn a stored job into the :class:`~celery_strategies.admin.models.Job` that callers see."""

from __future__ import annotations

from typing import Any

from celery_strategies.admin.messages import MessageSummary, summarize_message
from celery_strategies.admin.models import Job, JobFailure
from celery_strategies.admin.snapshot import FINISHED_STATES, JobState
from celery_strategies.broker.constants import REVOKED_FIELD
from celery_strategies.broker.models import FailureCause, JobRecord
from celery_strategies.broker.operations.browse import StoredJob, parse_envelope
from celery_strategies.errors import StrategiesError

#: The exception that Celery's failure path stores for a job that has not raised one itself.
ERRORS_BY_CAUSE = {
    FailureCause.WORKER_LOST: "WorkerLostError",
    FailureCause.NOT_REGISTERED: "NotRegistered",
    FailureCause.INVALID: "InvalidTaskError",
    FailureCause.REPORTED: "Reject",
}


def describe_job(
    stored: StoredJob,
    queue: str,
    state: JobState,
    tenant_header: str | None,
    worker: str | None,
    partition: str | None,
) -> Job:
    """Return a job. *worker* is the name of the one that runs it."""
    envelope = parse_envelope(stored.raw)
    summary = summarize_message(envelope)
    job_id = stored.get_id(summary.task_id)
    fields: dict[str, Any] = {
        "tenant": summary.get_tenant(tenant_header),
        "priority": stored.job_list.priority if stored.job_list else None,
        "attempts": summary.retries,
        "eta": summary.eta,
        "worker": worker,
        "is_revoked": REVOKED_FIELD in envelope,
        "last_error": summary.last_error,
    }
    if stored.record:
        fields |= _describe_record(stored.record, summary, state)
    return Job(
        id=job_id,
        root_id=str(summary.headers.get("root_id") or "") or summary.task_id,
        group_id=str(summary.headers.get("group") or "") or None,
        task=summary.task,
        queue=queue,
        state=state,
        arguments=summary.arguments,
        sent_at=summary.sent_at,
        expires=summary.expires,
        stored=stored,
        partition=partition,
        **fields | _describe_checkpoint(summary, state),
    )


def _describe_record(record: JobRecord, summary: MessageSummary, state: JobState) -> dict[str, Any]:
    """Return the fields of a job that come from its record."""
    stored = record.fields
    fields: dict[str, Any] = {
        "priority": int(stored["priority"]),
        "is_revoked": "cancelled" in stored,
    }
    if tenant := record.subqueue.tenant:  # A message that is kept without its body has none.
        fields |= {"tenant": tenant}
    if state is JobState.SCHEDULED:
        return {**fields, "eta": record.time}
    if state is JobState.RUNNING:
        return {**fields, "attempts": summary.retries + 1, "started_at": record.tag.fetched_at}
    if state not in FINISHED_STATES:
        return fields
    failure = _describe_failure(stored["failure"], record.time) if "failure" in stored else None
    return {
        **fields,
        "attempts": summary.retries + (failure is None or failure.has_run),
        "worker": stored.get("worker"),
        "failure": failure,
        "is_superseded": failure is not None and "superseded" in stored,
        "finished_at": record.time,
        "last_error": None,
    }


def _describe_failure(failure: dict[str, Any], failed_at: float) -> JobFailure:
    """Return the ``failure`` of a record."""
    default = ERRORS_BY_CAUSE.get(FailureCause(failure["cause"]), StrategiesError.__name__)
    error, traceback = failure.get("error") or default, failure.get("traceback") or None
    return JobFailure(error, failure["reason"], traceback, failed_at, failure["started"])


def _describe_checkpoint(summary: MessageSummary, state: JobState) -> dict[str, Any]:
    """Return the fields of a job that come from its checkpoint."""
    if (checkpoint := summary.checkpoint) is None:
        return {}
    fields: dict[str, object] = {
        "progress": None if checkpoint.progress is None else min(1.0, checkpoint.progress),
        # Base64 takes four characters for three bytes.
        "checkpoint_bytes": len(checkpoint.state.rstrip("=")) * 3 // 4 or None,
    }
    # A job that has just resumed still has the checkpoint of its yield.
    if checkpoint.has_yielded and state not in (JobState.RUNNING, JobState.FAILED):
        fields.update(has_yielded=True, yielded_at=summary.due_at, attempts=summary.retries + 1)
    return fields
