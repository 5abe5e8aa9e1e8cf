"""The Celery application, which ``celery -A proj`` loads."""

from celery import Celery

import celery_strategies
from proj.tenants import get_tenant

app = Celery("proj")
app.config_from_object("celeryconfig")
# Celery loads `imports` only in workers. This also makes producers add tenants and priorities to their messages.
celery_strategies.setup(app, tenant=get_tenant)
