"""The Celery application, which ``celery -A proj`` loads."""

from celery import Celery

app = Celery("proj")
app.config_from_object("celeryconfig")
