"""Turn jobs into messages, in the producer or in a worker, and sign or forge them."""

from __future__ import annotations

import json
import time
from typing import Any

from celery.canvas import Signature
from kombu.serialization import register

from celery_strategies import BacklogFullError
from celery_strategies.publishing.backlog_limit.canvases import accept_all
from tests.support import signing
from tests.system.checker.configuration import TIME_LIMIT, WEIGHTS, Configuration
from tests.system.checker.events import Job, Journal


def build_signature(app: Any, config: Configuration, job: Job) -> Signature:
    """Return the signature that publishes a job."""
    headers: dict[str, object] = {}
    if job.tenant and config.sharing == "groups":
        headers = {"group_key": job.tenant}
    elif job.tenant:
        headers = {"fair_key": job.tenant, "fair_weight": WEIGHTS.get(job.tenant, 1)}
        if config.limit and config.limit.is_header:
            headers["fair_concurrency"] = config.limit.to
    return app.signature(
        f"{job.task}.{job.acks}",
        (list(job),),
        # Arguments must not affect the tenant.
        {"fair_key": "decoy", "group_key": "decoy", "padding": "x" * job.padding},
        immutable=True,
        task_id=job.id,
        queue=job.queue,
        headers=headers,
        priority=job.priority,
        countdown=job.countdown or None,
        expires=job.expires,
        time_limit=TIME_LIMIT if job.behavior == "overrun" else None,
        link=[app.signature("callback", (job.id,), immutable=True)] if job.has_callback else None,
        link_error=[app.signature("errback")] if job.has_errback else None,
    )


def publish(journal: Journal, signature: Signature) -> Any:
    """Publish a signature. If the backlog limit refuses it, publish it again without the limit.

    A refused call that had left a message or a unique key behind would thus make a job run twice, or not at all.
    """
    try:
        return signature.apply_async()
    except BacklogFullError as error:
        journal.record("backlog full", text=error.tenant)
    with accept_all():
        return signature.apply_async()


def offer(journal: Journal, signature: Signature, job: Job) -> None:
    """Publish a job although Redis may be unavailable or full. If the call raises, the job may or may not exist."""
    since = time.time()
    journal.record("offer", job=job.id, fields=job._asdict())
    try:
        publish(journal, signature)
    except Exception as error:
        journal.record("refused", job=job.id, text=f"{error!r:.200}")
    else:
        journal.record("publish", since, job=job.id, fields=job._asdict())


def register_serializers() -> None:
    """Register ``forged``, which writes a wrong signature, beside ``signed``."""
    register("forged", lambda value: f"0 {json.dumps(value)}", None, signing.CONTENT_TYPE)
    register("signed", signing.sign, signing.verify, signing.CONTENT_TYPE)
