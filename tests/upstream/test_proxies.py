"""Whatever takes an app also takes a proxy for one. ``tests/system/apps`` does the same with real workers."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor

import pytest
from celery import Celery, Task, current_app
from celery.local import Proxy
from django.utils.functional import SimpleLazyObject
from werkzeug.local import LocalProxy

from celery_strategies import Client, ImproperlyConfigured, current_tenant, setup
from celery_strategies.admin.web import create_app
from celery_strategies.contrib.topics import EventBus
from celery_strategies.upstream.app import unwrap_app


@pytest.fixture
def current(app):
    """Make the app the current one, in this thread only."""
    previous = unwrap_app(current_app)
    app.set_current()
    yield current_app
    previous.set_current()


def call_in_thread(function, *args):
    with ThreadPoolExecutor(1) as executor:
        return executor.submit(function, *args).result()


@pytest.mark.parametrize("proxy", [Proxy, LocalProxy, SimpleLazyObject])
def test_any_librarys_proxy_is_unwrapped(app, proxy):
    assert unwrap_app(proxy(lambda: app)) is unwrap_app(app) is app


def test_a_client_may_be_created_before_its_app(app, send):
    apps = []
    send("a")
    with Client(Proxy(lambda: apps[0])) as client:
        apps.append(app)
        assert client.get_backlog("jobs").total == 1


def test_a_client_keeps_the_app_with_which_it_has_connected(current, send):
    send("a", task_id="a")
    with Client(current) as client:
        # That thread has Celery's fallback app.
        with pytest.raises(ImproperlyConfigured):
            call_in_thread(client.get_backlog, "jobs")
        assert client.get_backlog("jobs").total == 1
        assert call_in_thread(client.cancel, "a").changed == 1


def test_the_dashboard_keeps_its_app_in_the_threads_of_a_server(current, send):
    send("a", task_id="waiting-job")
    dashboard = create_app(current, authenticator=lambda _: "alice")
    assert "waiting-job" in call_in_thread(dashboard.test_client().get, "/jobs").text


def test_an_event_bus_keeps_its_app_in_other_threads(current, redis):
    bus = EventBus(current)

    @bus.on("orders.*", queue="billing")
    def bill(topic, payload): ...

    call_in_thread(bus.publish, "orders.created")
    assert redis.client.llen("billing") == 1


def test_a_dashboard_and_a_bus_may_be_created_before_the_app(app, send):
    send("a", task_id="waiting-job")
    with Celery("default", set_as_current=False) as fallback:
        apps = [fallback]
        proxy = Proxy(lambda: apps[-1])
        dashboard, bus = create_app(proxy, authenticator=lambda _: "alice"), EventBus(proxy)
        apps.append(app)
        assert "waiting-job" in dashboard.test_client().get("/jobs").text
        assert bus.publish("orders.created") == []


def test_setup_concerns_the_app_that_was_current_then(app, current):
    setup(current)
    with Celery("other") as other:
        app.config_from_object({}, force=True)
        assert "defaults_of_strategies" in app.conf
        assert "defaults_of_strategies" not in other.conf


def test_a_task_class_that_is_bound_to_a_proxy_sees_its_tenant(app, current):
    class Report(Task):
        name = "report"

        def run(self):
            return current_tenant()

    setup(app)
    Report.bind(current)
    app.tasks.register(Report)
    assert Report().apply(headers={"fair_key": "acme"}, throw=True).get() == "acme"
