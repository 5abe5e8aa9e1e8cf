"""Equal calls of a unique task merge, although a library gives each web request headers of its own."""

from __future__ import annotations

import json
import subprocess
import sys

import pytest

from tests.support.worker import project_environment

pytestmark = pytest.mark.slow

DJANGO = """
import django
from django.conf import settings
from django.http import HttpResponse
from django.test import RequestFactory
from django.utils.module_loading import import_string
settings.configure(ALLOWED_HOSTS=["*"], {})
django.setup()
def request(call):
    import_string({!r})(lambda _: call() or HttpResponse())(RequestFactory().get("/"))
"""
#: By a header that the library adds: code that defines ``request(call)``.
LIBRARIES = {
    "sentry-trace": """
import sentry_sdk
sentry_sdk.init(traces_sample_rate=1)
def request(call):
    with sentry_sdk.start_span(name="view"):
        call()
""",
    "traceparent": """
from opentelemetry.instrumentation.celery import CeleryInstrumentor
from opentelemetry.sdk.trace import TracerProvider
CeleryInstrumentor().instrument(tracer_provider=TracerProvider())
def request(call):
    call()
""",
    "__django_structlog__": DJANGO.format(
        "INSTALLED_APPS=['django_structlog'], DJANGO_STRUCTLOG_CELERY_ENABLED=True",
        "django_structlog.middlewares.RequestMiddleware",
    ),
    "Correlation-ID": "from django_guid.integrations import CeleryIntegration"
    + DJANGO.format(
        "INSTALLED_APPS=['django_guid'], DJANGO_GUID={'INTEGRATIONS': [CeleryIntegration()]}",
        "django_guid.middleware.guid_middleware",
    ),
    "elasticapm": """
import elasticapm
from elasticapm.contrib.celery import register_instrumentation
offline = {"disable_send": True, "central_config": False, "cloud_provider": "none", "server_version": (8, 0, 0)}
client = elasticapm.Client(service_name="web", metrics_interval="0s", **offline)
register_instrumentation(client)
def request(call):
    client.begin_transaction("request")
    call()
    client.end_transaction("view")
""",
}
CALLS = """
from celery_strategies import unique
from tests.support.project import app
@app.task
@unique
def rebuild(): ...
def view():
    rebuild.delay()
request(view)
request(view)
"""


@pytest.mark.parametrize("header", LIBRARIES)
def test_the_calls_of_two_requests_make_one_job(redis, header):
    done = subprocess.run(
        [sys.executable, "-c", LIBRARIES[header] + CALLS],
        env=project_environment(redis.url, {"broker_url": redis.url}),
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode == 0, done.stderr
    [message] = redis.client.lrange("jobs", 0, -1)
    assert header in json.loads(message)["headers"]
