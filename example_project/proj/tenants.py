"""Assign jobs to customers for fair share."""

from celery_strategies import Publication

WEIGHTS = {"Bolt": 2}


def get_tenant(publication: Publication) -> tuple[str, int] | None:
    """Return the job's customer and that customer's weight, or None if the task has no customer."""
    customer = publication.argument("customer")
    return (customer, WEIGHTS.get(customer, 1)) if customer else None
