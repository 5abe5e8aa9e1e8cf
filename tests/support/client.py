"""Short forms of the client's calls and results."""

from __future__ import annotations

from typing import Any, NamedTuple

from celery_strategies import Client, JobSelector, JobState


class Progress(NamedTuple):
    state: JobState
    progress: float | None = None
    has_yielded: bool = False
    custom_state: str | None = None
    is_revoked: bool = False


def get_progress(client: Client, task_id: str, **options: Any) -> Progress | None:
    job = client.get_job(task_id, **options)
    return Progress(*(getattr(job, name) for name in Progress._fields)) if job else None


def get_states(client: Client, ids: list[str], **options: Any) -> dict[str, JobState | None]:
    jobs = client.get_jobs(ids, **options)
    return {each: jobs[each].state if each in jobs else None for each in map(str, ids)}


def cancel_job(client: Client, task_id: str, **conditions: Any) -> bool:
    return bool(client.cancel(JobSelector(ids=[task_id], **conditions)).changed)
