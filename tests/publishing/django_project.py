"""A Django project in one module: its settings, its Celery app, a task and a view. See test_django.py."""

from __future__ import annotations

import json
import os
from contextvars import ContextVar
from typing import Any

from celery import Celery, shared_task
from django.http import HttpResponse
from django.urls import path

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
CELERY_STRATEGIES_FAIR_SHARE = f"{__name__}.get_customer"
globals().update(json.loads(os.environ["TEST_SETTINGS"]))

app = Celery("site")
app.config_from_object("django.conf:settings", namespace="CELERY")

customer: ContextVar[str | None] = ContextVar("customer", default=None)


def middleware(get_response: Any) -> Any:
    def respond(request: Any) -> Any:
        customer.set(request.headers["X-Customer"])
        return get_response(request)

    return respond


def get_customer(_: object) -> str | None:
    return customer.get()


@shared_task
def report(number: int) -> None: ...


def order(_: object) -> HttpResponse:
    report.delay_on_commit(1)
    report.delay(2)
    return HttpResponse()


urlpatterns = [path("", order)]
