"""A Django project in one module: its settings, its Celery app, a task and a view. See test_django.py."""

from __future__ import annotations

import json
import os
from typing import Any

from celery import Celery, shared_task
from django.db import transaction
from django.http import HttpResponse
from django.urls import path

from celery_strategies import NO_TENANT, tenant, tenant_middleware

ROOT_URLCONF = __name__
INSTALLED_APPS = ["celery_strategies"]
MIDDLEWARE = [f"{__name__}.middleware"]
DATABASES = {
    "default": {
        "ENGINE": "django.db.backends.sqlite3",
        "NAME": ":memory:",
        "ATOMIC_REQUESTS": True,
    }
}
CELERY_STRATEGIES_FAIR_SHARE = True
globals().update(json.loads(os.environ["TEST_SETTINGS"]))

app = Celery("site")
app.config_from_object("django.conf:settings", namespace="CELERY")


@tenant_middleware
def middleware(request: Any) -> str | None:
    return request.headers.get("X-Customer")


@shared_task
def report(number: int) -> None: ...


def order(_: object) -> HttpResponse:
    report.delay_on_commit(1)
    report.delay(2)
    return HttpResponse()


def fan_out(_: object) -> HttpResponse:
    """Publish at the end of the request's transaction, when the blocks have long ended."""
    report.delay_on_commit(1)
    with tenant("bolt"):
        with tenant(NO_TENANT):
            report.delay_on_commit(2)
        with transaction.atomic(), tenant("rolled back"):
            report.delay_on_commit(0)
            transaction.set_rollback(True)
        with tenant(None):
            transaction.on_commit(lambda: report.delay(3), robust=True)
    report.delay_on_commit(4)
    return HttpResponse()


urlpatterns = [path("", order), path("fan-out", fan_out)]
