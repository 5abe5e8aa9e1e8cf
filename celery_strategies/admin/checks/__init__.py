"""The system checks that ``celery strategies doctor`` runs."""
