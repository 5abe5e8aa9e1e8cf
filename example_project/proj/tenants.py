"""Assign jobs to customers for fair share."""

from celery_strategies import OutgoingJob

WEIGHTS = {"Bolt": 2}


def get_tenant(job: OutgoingJob) -> tuple[str, int] | None:
    """Return the job's customer and that customer's weight, or None if the task has no customer."""
    customer = job.argument("customer")
    return (customer, WEIGHTS.get(customer, 1)) if customer else None
