"""The Celery application, which ``celery -A proj`` loads."""

from celery import Celery

# Celery loads `imports` only in workers. Producers need the package too: it adds tenants and priorities to messages.
import celery_strategies  # noqa: F401

app = Celery("proj")
app.config_from_object("celeryconfig")
