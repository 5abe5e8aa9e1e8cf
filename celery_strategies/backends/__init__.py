"""Extensions of Celery's Redis result backend."""
