"""Whose job a message is, as its headers say it."""

from __future__ import annotations

import math
from collections.abc import Callable
from decimal import Decimal
from typing import Any
from uuid import UUID

import pytest
from celery import Celery, group
from celery.exceptions import SoftTimeLimitExceeded
from django.utils.functional import SimpleLazyObject
from kombu import Queue

from celery_strategies import NO_TENANT, FairShareError, ImproperlyConfigured, Publication
from celery_strategies.publishing import mistakes
from tests.publishing.conftest import Broker

MakeApp = Callable[..., Celery]


def by_argument(publication: Publication) -> Any:
    """The first argument of a job is its tenant."""
    return publication.argument("x")


def run_job(app: Celery, publish: Callable[[], object], **headers: Any) -> None:
    """Call ``publish`` in a job whose message has these headers."""

    @app.task(name="parent", shared=False)
    def parent() -> None:
        publish()

    parent.apply(headers=headers, throw=True)


@pytest.mark.parametrize(
    ("answer", "tenant"),
    [
        ("tenant-42", ("tenant-42", None)),
        (42, ("42", None)),
        (UUID(int=42), ("00000000-0000-0000-0000-00000000002a", None)),
        (("t", 3), ("t", 3)),
        (["t", 0.5], ("t", 0.5)),
        (("t", 1), ("t", None)),
        (("t", None), ("t", None)),
        (None, (None, None)),
        ((None, 3), (None, None)),
        (NO_TENANT, (None, None)),
    ],
    ids=repr,
)
def test_the_function_says_tenant_and_weight(
    broker: Broker, make_app: MakeApp, answer: Any, tenant: Any
) -> None:
    make_app(strategies_fair_share=lambda _: answer).tasks["add"].delay()
    assert broker.tenants() == [tenant]


@pytest.mark.parametrize(
    ("answer", "rule"),
    [
        ("", "a tenant must not be empty"),
        ("two\nlines", "nor contain a line break"),
        (True, "a tenant must be a string, an integer or a UUID"),
        ("x" * 513, "a tenant must be at most 512 bytes long"),
        (("t", 0), "a tenant must have a weight from 1e-06 to 1e+06"),
        (("t", "3"), "a tenant must have a weight from"),
        (("t", math.nan), "a tenant must have a weight from"),
        (("t", 1, 2), "a tenant must be a name, or a pair of name and weight"),
        (KeyError("tenant"), "strategies_fair_share raised KeyError('tenant') for task add"),
    ],
    ids=repr,
)
def test_where_it_is_strict_a_wrong_answer_makes_delay_fail(
    broker: Broker, make_app: MakeApp, answer: Any, rule: str
) -> None:
    def fair_share(_: Publication) -> Any:
        if isinstance(answer, Exception):
            raise answer
        return answer

    with pytest.raises(FairShareError) as caught:
        make_app(strategies_fair_share=fair_share, strategies_strict=True).tasks["add"].delay()
    assert str(caught.value).startswith("strategies_fair_share r")
    assert rule in str(caught.value)
    assert broker.lists() == {}


class Broken:
    """As a Django model whose text asks a database that is gone."""

    def __repr__(self) -> str:
        raise ConnectionError


@pytest.mark.parametrize("answer", [3.5, Broken()], ids=["wrong", "broken"])
def test_a_wrong_answer_counts_as_none(broker: Broker, make_app: MakeApp, answer: Any) -> None:
    app = make_app(strategies_fair_share=lambda _: answer)
    app.tasks["add"].delay()
    run_job(app, app.tasks["add"].delay, fair_key="acme", fair_weight=2)
    app.send_task("add", headers={"fair_key": "", "trace": "1"})
    assert broker.tenants() == [(None, None), ("acme", 2), (None, None)]
    assert broker.queued()[-1].headers["trace"] == "1"


def test_what_is_wrong_with_many_jobs_is_logged_once_a_minute(
    broker: Broker,
    make_app: MakeApp,
    caplog: pytest.LogCaptureFixture,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(mistakes.seldom, "passed", {})
    app = make_app(strategies_fair_share=lambda _: 3.5, strategies_group_key=lambda _: {}["order"])
    for _ in range(3):
        app.tasks["add"].delay()
    assert caplog.messages == [
        (
            "A job is queued without its tenant: strategies_fair_share returned 3.5 for task add: "
            "a tenant must be a string, an integer or a UUID"
        ),
        (
            "A job is queued without its group, so it runs in no order: "
            "strategies_group_key raised KeyError('order') for task add"
        ),
    ]
    monkeypatch.setattr(mistakes, "PAUSE", 0)
    app.tasks["add"].delay()
    assert len(caplog.messages) == 4


def test_the_function_gets_the_publication(broker: Broker, make_app: MakeApp) -> None:
    asked: list[Publication] = []
    app = make_app(strategies_fair_share=asked.append, strategies_priority_levels=3)
    given = {"plan": "free"}
    result = app.tasks["add"].apply_async((1,), {"y": 2}, headers=given)
    app.send_task("add", exchange="news", routing_key="sport", priority=2)

    first, second = asked
    assert first == Publication("add", result.id, (1,), {"y": 2}, "celery", 1, given, app)
    assert [first.argument(name) for name in "xyz"] == [1, 2, None]
    assert (second.queue, second.priority) == (None, 2)


def test_each_message_of_a_bulk_has_its_own_tenant(broker: Broker, make_app: MakeApp) -> None:
    app = make_app(strategies_fair_share=by_argument)
    group(app.signature("add", (tenant,)) for tenant in ("a", None, "b", "a")).apply_async()
    assert [name for name, _ in broker.tenants()] == ["a", None, "b", "a"]


@pytest.mark.parametrize(
    ("answer", "headers", "tenant"),
    [
        ("asked", {"fair_key": "given"}, ("given", None)),
        ("asked", {"fair_key": 42, "fair_weight": 2}, ("42", 2)),
        ("asked", {"fair_key": None}, (None, None)),
        ("asked", {"fair_weight": 2}, ("asked", 2)),
        ("asked", {}, ("asked", None)),
        (NO_TENANT, {}, (None, None)),
        (None, {}, ("parent", 5)),
    ],
)
def test_headers_win_then_the_function_then_the_parent(
    broker: Broker, make_app: MakeApp, answer: Any, headers: dict[str, Any], tenant: Any
) -> None:
    app = make_app(strategies_fair_share=lambda _: answer)
    given = {**headers, "trace": "1"}
    run_job(app, lambda: app.send_task("add", headers=given), fair_key="parent", fair_weight=5)
    assert broker.tenants() == [tenant]
    assert broker.queued()[0].headers["trace"] == "1"
    assert given == {**headers, "trace": "1"}


def test_where_it_is_strict_a_wrong_header_makes_delay_fail(
    broker: Broker, make_app: MakeApp
) -> None:
    app = make_app(strategies_fair_share=True, strategies_strict=True)
    with pytest.raises(FairShareError, match=r"^header fair_key is '' for task add: a tenant must"):
        app.send_task("add", headers={"fair_key": ""})
    assert broker.lists() == {}


def test_the_headers_may_have_other_names(broker: Broker, make_app: MakeApp) -> None:
    app = make_app(
        strategies_fair_share=lambda _: ("acme", 2),
        strategies_fair_key_header="_schema_name",
        strategies_fair_weight_header="plan",
    )
    app.send_task("add", headers={"fair_key": "not ours"})
    (message,) = broker.queued()
    expected = {"_schema_name": "acme", "plan": 2, "fair_key": "not ours"}
    assert expected.items() <= message.headers.items()


def test_a_group_has_a_name_and_no_weight(broker: Broker, make_app: MakeApp) -> None:
    app = make_app(strategies_group_key=by_argument, strategies_strict=True)
    app.tasks["add"].delay("order-17")
    run_job(app, app.tasks["add"].delay, group_key="order-18")
    assert [message.headers["group_key"] for message in broker.queued()] == ["order-17", "order-18"]
    with pytest.raises(FairShareError, match="a group must be a string, an integer or a UUID"):
        app.tasks["add"].delay(("order-17", 2))


def test_errbacks_have_the_tenant_with_them(broker: Broker, make_app: MakeApp) -> None:
    # A stock worker, or the parent of a killed job, has nobody to ask.
    app = make_app(strategies_fair_share=by_argument, result_backend="cache+memory://")
    add = app.tasks["add"]
    errback, own = add.si(), add.si().set(headers={"fair_key": "own"})
    add.s("acme").on_error(errback).on_error(group(errback, own)).delay()
    (group([add.s("acme")]) | add.s().on_error(errback)).delay()

    task, in_chord = broker.queued()
    single, both = task.embed["errbacks"]
    chord = in_chord.embed["chord"]["options"]["link_error"]
    found = [one["options"]["headers"] for one in (single, *both["kwargs"]["tasks"], *chord)]
    assert [headers["fair_key"] for headers in found] == ["acme", "acme", "own", "acme"]
    assert errback.options == {}


def test_task_protocol_1_has_tenants_too(broker: Broker, make_app: MakeApp) -> None:
    app = make_app(strategies_fair_share=by_argument, task_protocol=1)
    app.send_task("add", ("acme",), link_error=app.signature("add"))
    run_job(app, app.tasks["add"].delay, fair_key="parent")
    assert [name for name, _ in broker.tenants()] == ["acme", "parent"]
    (errback,) = broker.queued()[0].embed["errbacks"]
    assert errback["options"]["headers"] == {"fair_key": "acme"}


def test_a_wrong_setting_does_not_count_and_the_others_do(
    broker: Broker, make_app: MakeApp, caplog: pytest.LogCaptureFixture
) -> None:
    wrong = {"strategies_priority_level": 3, "strategies_group_key": "nowhere:group_of"}
    app = make_app(strategies_fair_share=by_argument, **wrong)
    app.tasks["add"].delay("acme")
    app.tasks["add"].apply_async(("bolt",), queue=Queue("celery", max_priority=-1))
    assert [name for name, _ in broker.tenants()] == ["acme", "bolt"]
    typo, path, queue = caplog.messages
    assert typo.endswith(
        "wrong: strategies_priority_level is not a setting; did you mean strategies_priority_levels?"
    )
    assert "strategies_group_key = 'nowhere:group_of': cannot be imported: ModuleNot" in path
    assert (
        "without its priority: x-max-priority of queue 'celery' = -1: must be an integer" in queue
    )


def test_where_it_is_strict_a_wrong_setting_makes_each_delay_fail(
    broker: Broker, make_app: MakeApp
) -> None:
    app = make_app(strategies_fair_shar=True, strategies_strict=True)
    for _ in range(2):
        with pytest.raises(ImproperlyConfigured, match=r"^strategies_fair_shar is not .* mean str"):
            app.tasks["add"].delay()
    assert broker.lists() == {}


def test_a_weight_of_any_type_lets_the_job_be_queued(broker: Broker, make_app: MakeApp) -> None:
    app = make_app(strategies_fair_share=lambda _: ("acme", Decimal("2.5")))
    app.tasks["add"].delay(1)
    app.send_task("add", headers={"fair_key": "acme", "fair_weight": object()})
    assert broker.tenants() == [("acme", 2.5), (None, None)]


def test_a_soft_time_limit_reaches_the_task_that_queues_a_job(make_app: MakeApp) -> None:
    def interrupted(_: Publication) -> None:
        raise SoftTimeLimitExceeded

    with pytest.raises(SoftTimeLimitExceeded):
        make_app(strategies_fair_share=interrupted).tasks["add"].delay()


def test_being_strict_changes_no_priority(broker: Broker, make_app: MakeApp) -> None:
    for strict in (False, True):
        make_app(task_queue_max_priority=3, strategies_strict=strict).tasks["add"].delay()
    assert broker.lists() == {"celery": 2}


def test_a_function_that_queues_a_job_is_not_asked_again(broker: Broker, make_app: MakeApp) -> None:
    app = make_app(strategies_fair_share=lambda job: job.app.send_task("add") and "acme")
    for _ in range(2):
        app.tasks["add"].delay()
    assert [name for name, _ in broker.tenants()] == [None, "acme"] * 2


def test_a_lazy_setting_that_fails_is_logged(
    broker: Broker, make_app: MakeApp, caplog: pytest.LogCaptureFixture
) -> None:
    app = make_app(
        strategies_fair_share=by_argument, strategies_ranks=SimpleLazyObject(lambda: 1 / 0)
    )
    app.tasks["add"].delay("acme")
    assert broker.tenants() == [("acme", None)]
    assert "strategies_ranks cannot be read: ZeroDivisionError" in caplog.text
