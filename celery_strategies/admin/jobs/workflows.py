"""Read the later steps of a workflow, and tell a chord of a member's retry. Only verified bodies are read."""

from __future__ import annotations

from base64 import b64decode
from collections.abc import Iterable, Iterator
from contextlib import suppress
from itertools import islice

from celery import Celery
from celery.backends.redis import RedisBackend

from celery_strategies.admin.messages import summarize_message
from celery_strategies.admin.models import Job, LaterStep
from celery_strategies.admin.snapshot import HISTORY_STATES
from celery_strategies.broker.models import Envelope
from celery_strategies.broker.models.messages import get_section
from celery_strategies.broker.operations.browse import MessageReader, parse_envelope
from celery_strategies.broker.operations.chords import uncount_member
from celery_strategies.broker.partitions import PartitionStore
from celery_strategies.worker.execution.failures import read_request

#: Unpickling runs code, so commands leave such bodies alone.
PICKLE = "application/x-python-serialize"
#: A list reads at most about this many bytes of bodies for the later steps.
MAX_BODY_BYTES = 300_000
#: A list names at most this many later steps.
MAX_LATER_STEPS = 50
#: Nothing indexes the later steps, so the search for one reads up to this many jobs, and this many bytes of bodies.
MAX_SEARCHED_JOBS = 1000
MAX_SEARCHED_BYTES = 2_000_000
#: The most seconds for that search.
WORKFLOW_TIMEOUT = 3


def find_later_steps(app: Celery, store: PartitionStore, jobs: Iterable[Job]) -> list[LaterStep]:
    """Return the steps that some jobs will publish, each job's in their order."""
    going_on = (job for job in jobs if not job.is_revoked)
    steps = dict.fromkeys(
        step for _, step in _iter_later_steps(app, store, going_on, MAX_BODY_BYTES)
    )
    return list(steps)[:MAX_LATER_STEPS]


def find_earlier_step(
    app: Celery, store: PartitionStore, jobs: Iterable[Job], result_id: str
) -> Job | None:
    """Search the first *jobs* for one whose workflow, group or later step has *result_id*.

    Such an id is what a producer gets when it publishes a group, a chain or a chord.

    A group that is not published yet is not found.
    """
    first_jobs = list(islice(jobs, MAX_SEARCHED_JOBS))
    for job in first_jobs:
        if result_id in (job.workflow_id, job.group_id):
            return job
    steps = _iter_later_steps(app, store, first_jobs, MAX_SEARCHED_BYTES)
    return next((job for job, step in steps if step.id == result_id), None)


def _iter_later_steps(
    app: Celery, store: PartitionStore, jobs: Iterable[Job], max_bytes: int
) -> Iterator[tuple[Job, LaterStep]]:
    """Yield each job with each step that follows it. Those of a failed job follow if it is retried."""
    remaining = max_bytes
    for job in jobs:
        if job.state in HISTORY_STATES or job.stored.size > remaining:
            continue
        remaining -= job.stored.size
        raw_message = MessageReader(store.partitions.get(job.partition)).read_with_body(job.stored)
        if (
            raw_message
            and parse_envelope(raw_message).get("content-type") != PICKLE
            and (verified := read_request(app, raw_message))
        ):
            yield from ((job, step) for step in _iter_following(vars(verified[1])))


def _iter_following(fields: dict[str, object]) -> Iterator[LaterStep]:
    """Yield the steps that a request, or the options of a signature, name. Celery stores a chain backwards."""
    chain = fields.get("chain")
    yield from _iter_steps(chain[::-1] if isinstance(chain, list) else None)
    yield from _iter_steps([fields.get("callbacks"), fields.get("link"), fields.get("chord")])


def _iter_steps(canvas: object) -> Iterator[LaterStep]:
    """Yield the jobs of a signature, or of a list of them."""
    if isinstance(canvas, list | tuple):
        for signature in canvas:
            yield from _iter_steps(signature)
    elif isinstance(canvas, dict):
        options = get_section(canvas, "options")
        if canvas.get("subtask_type") in ("chain", "group", "chord"):
            yield from _iter_steps(
                list(map(get_section(canvas, "kwargs").get, ("tasks", "header", "body")))
            )
        else:
            yield LaterStep(str(canvas.get("task")), str(options.get("task_id") or "") or None)
        yield from _iter_following(options)


def rejoin_chord(app: Celery, job: Job, *, dry_run: bool) -> str | None:
    """Make the chord of a failed job, if it has one, wait for the job again. Return a warning if it cannot."""
    envelope = parse_envelope(job.stored.raw)
    if envelope.get("content-type") == PICKLE:
        is_member = summarize_message(envelope).headers.get("group")
        return "pickled, so that a chord around it still fails" if is_member else None
    if _is_last_step(envelope):
        return None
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


def _is_last_step(envelope: Envelope) -> bool:
    """Return whether a body ends as Celery writes one without a chain and a chord. Reading it takes much longer."""
    with suppress(KeyError, TypeError, ValueError):
        return b64decode(envelope["body"]).endswith(b'"chain": null, "chord": null}]')
    return False
