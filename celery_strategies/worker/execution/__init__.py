"""One job's way through Celery: admission, request, outcome, and the current job."""
