"""A small Celery project that uses celery-strategies."""
