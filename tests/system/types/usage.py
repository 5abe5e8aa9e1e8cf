"""What a user's type checker must accept and refuse. mypy reads this file, and nothing runs it.

mypy reports an ignore comment that is not needed, so each of them asserts an error.
"""

from __future__ import annotations

from datetime import timedelta
from uuid import uuid4

from celery import Celery

import celery_strategies
from celery_strategies import Backoff, Client, JobSelector, debounce, limit, setup, unique

MINUTE = timedelta(minutes=1)


def accept_the_obvious_calls(app: Celery) -> None:
    setup(app, tenant=lambda job: job.argument("customer"))
    with Client(app, actor="alice") as client:
        client.pause(tenant=42, duration=MINUTE)
        client.cancel("export-1")
        client.retry(JobSelector(ids=[uuid4()], tenant=42, states=["failed"], newer_than=MINUTE))
    debounce(MINUTE)
    raise Backoff(MINUTE)


def refuse_typos(app: Celery, client: Client) -> None:
    celery_strategies.Cleint(app)  # type: ignore[attr-defined]
    setup(app, tenant=lambda job: job.arguments("customer"))  # type: ignore[attr-defined]
    client.pause(queeu="exports")  # type: ignore[call-arg]
    client.set_limit(queue="exports", too=1)  # type: ignore[call-arg]
    JobSelector(tennant="acme")  # type: ignore[call-arg]
    limit(too=1)  # type: ignore[call-arg]
    unique(until="ever")  # type: ignore[call-overload]


def refuse_a_tenant_that_may_be_missing(client: Client, tenant: str | None) -> None:
    JobSelector(tenant=tenant)  # type: ignore[arg-type]
    client.explain("export-1", tenant=tenant)  # type: ignore[arg-type]


def keep_the_signature_of_a_decorated_function() -> None:
    @unique
    @limit(to=1)
    def export(account: int) -> None: ...

    export("acme")  # type: ignore[arg-type]
