"""Find a job again that has been retried since its fingerprint was taken."""

from __future__ import annotations

from celery import Celery

from celery_strategies.admin.jobs.search import UUID_PATTERN, Search
from celery_strategies.admin.models import is_later_retry
from celery_strategies.admin.selector import JobSelector
from celery_strategies.broker.partitions import PartitionStore


def follow_retries(app: Celery, store: PartitionStore, selector: JobSelector) -> JobSelector:
    """Return a selector for what has become of the job that *selector* names by its id and fingerprint.

    That is the job itself, or else the only later retry that can be its own, which may be in another queue.
    """
    if not (selector.ids and (fingerprint := selector.fingerprint)):
        return selector
    # In all states and queues, so that no twin is taken for the retry of a job that is still there.
    jobs = list(Search(app, store, JobSelector(ids=selector.ids), thorough=False))
    exact = [job for job in jobs if job.fingerprint == fingerprint]
    is_unique = all(map(UUID_PATTERN.fullmatch, selector.ids))
    retries = [job for job in jobs if is_later_retry(job, fingerprint, is_id_unique=is_unique)]
    if len(meant := exact or retries) != 1:
        return selector
    conditions = selector.get_conditions()
    conditions["fingerprint"] = meant[0].fingerprint
    if selector.queue and not exact:
        conditions["queue"] = meant[0].queue
    # The id alone also finds the job if it is retried once more before the change.
    if len(jobs) == 1:
        del conditions["fingerprint"]
    return JobSelector(**conditions)
