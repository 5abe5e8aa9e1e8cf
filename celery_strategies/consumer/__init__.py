"""The fetch loop, and the delivery of a message to a slot. This package uses Kombu, but not Celery."""
