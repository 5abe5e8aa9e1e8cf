"""The slot loop and the Kombu consumer mixin. This package uses Kombu, but not Celery."""
