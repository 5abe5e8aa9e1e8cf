"""Declaring task limits and resolving them for a job."""

from __future__ import annotations

from typing import Any

import pytest
from celery import Celery, Task

from celery_strategies import ImproperlyConfigured, LimitError, limit, limits_concurrency
from celery_strategies.broker.models import TaskLimit
from celery_strategies.publishing.limits import get_job_limits, has_limits
from celery_strategies.settings import LimitRule, LimitSettings, load_settings, parse_limit_rule


@pytest.fixture
def app() -> Celery:
    return Celery("proj", broker="redis://", set_as_current=False)


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ({}, "limit: to = None: must be set if there is no rate"),
        ({"to": 0}, "limit: to = 0: must be an integer of at least 1"),
        ({"to": True}, "limit: to = True: must be an integer of at least 1"),
        ({"rate": "10 a second"}, "limit: rate = '10 a second': must be a rate such as '10/s'"),
        ({"rate": "10/0s"}, "limit: rate = '10/0s': must be a rate such as '10/s'"),
        ({"to": 1, "cost": 5}, "limit: cost = 5: requires a rate"),
        ({"rate": "1/s", "cost": -1}, "limit: cost = -1: must be a callable, or a number from 0"),
        ({"rate": "0/s"}, "limit: rate = '0/s': must be a rate such as '10/s'"),
        ({"to": 1, "burst": 5}, "limit: burst = 5: requires a rate"),
        ({"to": 1, "key": "acme"}, "limit: key = 'acme': must be a callable"),
        ({"to": 1, "name": ""}, "limit: name = '': must not be empty"),
        ({"to": 1, "duration": 1}, "limit: duration = 1: must be at least 10 seconds"),
    ],
)
def test_invalid_argument_is_rejected_at_definition_time(
    arguments: dict[str, Any], message: str
) -> None:
    with pytest.raises(ImproperlyConfigured) as caught:
        limit(**arguments)
    assert str(caught.value).startswith(message)


def test_second_limit_requires_a_name(app: Celery) -> None:
    @limit(to=10)
    @limit(to=1, key=lambda account: account, name="account")
    def sync(account: str) -> None: ...

    task = app.task(name="sync", shared=False)(sync)
    assert get_job_limits(task, LimitSettings(), ("acme",), {}) == [
        TaskLimit("account[acme]", LimitRule(1)),
        TaskLimit("sync", LimitRule(10)),
    ]
    with pytest.raises(ImproperlyConfigured, match="sync has two limits with the same name"):
        limit(rate="10/s")(sync)


def test_setting_overrides_the_decorator(app: Celery) -> None:
    configured = load_settings(
        {
            "strategies_limits": {
                "tasks": {
                    "sync": {"to": 5},
                    "crm": {"rate": "10/s", "burst": 3},
                    "plain": {"to": 2},
                }
            }
        }
    ).limits

    @app.task(name="sync", shared=False)
    @limit(to=1, rate="1/s")
    @limit(to=1, key=lambda account: account, name="crm")
    def sync(account: str) -> None: ...

    @app.task(name="plain", shared=False)
    def plain() -> None: ...

    assert get_job_limits(sync, configured, ("acme",), {}) == [
        TaskLimit("crm[acme]", LimitRule(1, interval_ms=100, burst=3)),
        TaskLimit("sync", LimitRule(5, interval_ms=1000)),
    ]
    assert get_job_limits(plain, configured, (), {}) == [TaskLimit("plain", LimitRule(2))]
    assert has_limits(plain, configured)
    assert not has_limits(plain, LimitSettings())


def test_limit_can_decorate_a_function_a_task_or_a_class(app: Celery) -> None:
    seven = limits_concurrency(to=7)

    @app.task(name="below", shared=False, bind=True, autoretry_for=(ValueError,))
    @seven
    def below(self: Task) -> None: ...

    @seven
    @app.task(name="above", shared=False)
    def above() -> None: ...

    @seven
    class Base(Task): ...

    @app.task(name="base", shared=False, base=Base)
    def base() -> None: ...

    @app.task(name="other", shared=False)
    def other() -> None: ...

    assert not app.finalized  # The decorator must not evaluate lazy tasks.
    for task in (below, above, base):
        assert get_job_limits(task, LimitSettings(), (), {}) == [TaskLimit(task.name, LimitRule(7))]
    assert get_job_limits(other, LimitSettings(), (), {}) == []


def test_limits_are_shared_by_key_and_by_group(app: Celery) -> None:
    def by_account(account: Any, **_: Any) -> Any:
        return account

    @app.task(name="sync", shared=False)
    @limits_concurrency(to=1, key=by_account)
    def sync(account: Any) -> None: ...

    @app.task(name="export", shared=False)
    @limits_concurrency(to=1, key=by_account, group="crm")
    def export(account: Any) -> None: ...

    assert get_job_limits(sync, LimitSettings(), ("acme",), {}) == [
        TaskLimit("sync[acme]", LimitRule(1))
    ]
    assert get_job_limits(sync, LimitSettings(), (), {"account": 42}) == [
        TaskLimit("sync[42]", LimitRule(1))
    ]
    assert get_job_limits(export, LimitSettings(), ("acme",), {}) == [
        TaskLimit("crm[acme]", LimitRule(1))
    ]
    assert get_job_limits(sync, LimitSettings(), (None,), {}) == []
    for invalid_args in (("",), (1.5,), ()):
        with pytest.raises(LimitError, match="cannot compute the key for task sync: "):
            get_job_limits(sync, LimitSettings(), invalid_args, {})


def test_celery_rate_limit_becomes_a_per_worker_limit(app: Celery) -> None:
    @app.task(name="send", shared=False, rate_limit="10/m")
    @limits_concurrency(to=2)
    def send() -> None: ...

    # As in Celery, the rate applies per worker.
    rate = TaskLimit("rate of send", LimitRule(interval_ms=6000), per_worker=True)
    assert get_job_limits(send, LimitSettings(), (), {}) == [TaskLimit("send", LimitRule(2)), rate]
    app.conf.worker_disable_rate_limits = True
    assert get_job_limits(send, LimitSettings(), (), {}) == [TaskLimit("send", LimitRule(2))]


@pytest.mark.parametrize(
    ("rate", "interval_ms"), [("1000/d", 86_400), ("100/10s", 100), ("3/1.5m", 30_000)]
)
def test_a_rate_can_have_any_period(rate, interval_ms):
    assert parse_limit_rule("limit", {"rate": rate}).interval_ms == interval_ms


@pytest.mark.parametrize("cost", [None, -1, "5", float("nan")])
def test_an_invalid_cost_of_a_job_is_an_error(app, cost):
    @app.task(name="costly", shared=False)
    @limit(rate="1/s", cost=lambda value: value)
    def task(value): ...

    assert get_job_limits(task, LimitSettings(), (2.5,), {})[0].cost == 2.5
    with pytest.raises(LimitError, match="cannot compute the cost for task costly"):
        get_job_limits(task, LimitSettings(), (cost,), {})
