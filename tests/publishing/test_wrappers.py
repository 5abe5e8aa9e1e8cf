"""Declarations on a function that Celery does not get itself. tests/system/neighbours has the real ``django.tasks``."""

from __future__ import annotations

import sys
from functools import wraps
from types import ModuleType, SimpleNamespace

import pytest

from celery_strategies import ImproperlyConfigured, limit, unique
from celery_strategies.publishing.limits import get_limit_names
from celery_strategies.settings import LimitSettings, Settings
from celery_strategies.worker.boot import validate_tasks

DjangoTask = type("Task", (SimpleNamespace,), {"__module__": "django.tasks.base"})


def hide(function):
    def wrapper(*args, **kwargs):
        return function(*args, **kwargs)

    return wrapper


@pytest.mark.parametrize("is_above", [False, True])
@pytest.mark.parametrize("takes_context", [False, True])
def test_a_task_of_django_has_its_declarations_and_its_parameters(
    make_app, broker, monkeypatch, is_above, takes_context
):
    app = make_app(strategies_fair_share=lambda job: job.argument("account"))
    function = (lambda context, account: 0) if takes_context else (lambda account: 0)
    monkeypatch.setitem(sys.modules, "shop", shop := ModuleType("shop"))
    shop.sync = DjangoTask(func=function, takes_context=takes_context)
    limit(to=1)(unique()(shop.sync if is_above else function))
    task = app.task(hide(shop.sync), name="shop.sync", shared=False)
    assert task.delay("acme").id == task.delay(account="acme").id
    assert broker.get_tenants() == [("acme", None)]
    assert get_limit_names(task, LimitSettings()) == ["shop.sync"]


@pytest.mark.parametrize("declare", [limit(to=1), unique()], ids=["limit", "unique"])
@pytest.mark.parametrize("options", [{}, {"autoretry_for": [OSError]}])
def test_a_declaration_that_a_wrapper_hides_is_refused(make_app, declare, options):
    app = make_app()

    @app.task(name="hidden", shared=False, **options)
    @limit(to=2, name="visible")
    @hide
    @hide
    @declare
    def sync(): ...

    with pytest.raises(ImproperlyConfigured, match=r"a wrapper hides .*\.sync from task hidden"):
        validate_tasks(app, Settings())


def test_a_wrapper_with_wraps_and_a_call_of_another_tasks_function_are_accepted(make_app):
    app = make_app()

    @limit(to=1)
    def sync(): ...

    def recurse():
        return recurse(), sync(), later

    app.task(limit(to=2, name="more")(wraps(sync)(hide(sync))), shared=False)
    app.task(recurse, shared=False)
    validate_tasks(app, Settings())
    later = None
