"""What retrying a job means for its chord. Only verified bodies are read."""

from __future__ import annotations

from celery import Celery
from celery.backends.redis import RedisBackend

from celery_strategies.admin.messages import summarize_message
from celery_strategies.admin.models import Job
from celery_strategies.broker.operations.browse import parse_envelope
from celery_strategies.broker.operations.chords import uncount_member
from celery_strategies.execution.failures import read_request


def rejoin_chord(app: Celery, job: Job, *, dry_run: bool) -> str | None:
    """Make the chord of a failed job, if it has one, wait for the job again. Return a warning if it cannot."""
    envelope = parse_envelope(job.stored.raw)
    if envelope.get("content-type") == "application/x-python-serialize":  # Unpickling runs code.
        is_member = summarize_message(envelope).headers.get("group")
        return "pickled, so that a chord around it still fails" if is_member else None
    if not (app.backend_cls or app.conf.result_backend) or not (
        verified := read_request(app, job.stored.raw)
    ):
        return None
    request = verified[1]
    own = {**vars(request), "task_id": request.id, "group_id": request.group}
    # If the member is a chain, the failure was counted for its last step.
    for member in (own, *(step.get("options", {}) for step in request.chain or ())):
        if member.get("chord") and member.get("group_id"):
            if not isinstance(app.backend, RedisBackend):
                return "in a chord that may still fail, because the result backend is not Redis"
            if not uncount_member(app.backend, member, dry_run):
                return "in a chord that has ended, so the retry does not run its body"
    return None
