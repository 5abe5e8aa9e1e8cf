"""The inventory of Celery's worker surface. ``python -m tests.inventory`` writes the compatibility page."""
