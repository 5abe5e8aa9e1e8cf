"""The inventory of Celery's worker surface. ``python -m tests.system.inventory`` writes the compatibility page."""
