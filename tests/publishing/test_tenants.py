"""Tenant, weight and group headers of published messages."""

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

from celery_strategies import NO_TENANT, FairShareError, ImproperlyConfigured, OutgoingJob, setup
from celery_strategies.publishing import validation
from tests.publishing.conftest import Broker

MakeApp = Callable[..., Celery]


def get_first_argument(job: OutgoingJob) -> Any:
    """Use the job's first argument as its tenant."""
    return job.argument("x")


def run_job(app: Celery, publish: Callable[[], object], **headers: Any) -> None:
    """Call ``publish`` in a job whose message has these headers."""

    @app.task(name="parent", shared=False)
    def parent() -> None:
        publish()

    parent.apply(headers=headers, throw=True)


@pytest.mark.parametrize(
    ("value", "tenant"),
    [
        ("tenant-42", ("tenant-42", None)),
        (42, ("42", None)),
        (UUID(int=42), ("00000000-0000-0000-0000-00000000002a", None)),
        (("t", 3), ("t", 3)),
        (["t", 0.5], ("t", 0.5)),
        (("t", 1), ("t", 1)),
        (("t", None), ("t", None)),
        (None, (None, None)),
        ((None, 3), (None, None)),
        (NO_TENANT, (None, None)),
    ],
    ids=repr,
)
def test_resolver_sets_tenant_and_weight(
    broker: Broker, make_app: MakeApp, value: Any, tenant: Any
) -> None:
    make_app(strategies_fair_share=lambda _: value).tasks["add"].delay()
    assert broker.get_tenants() == [tenant]


@pytest.mark.parametrize(
    ("value", "requirement"),
    [
        ("", "a tenant must not be empty"),
        (True, "a tenant must be a string, an integer or a UUID"),
        (("t", 0), "a tenant must have a weight from 1e-06 to 1e+06"),
        (("t", "3"), "a tenant must have a weight from"),
        (("t", math.nan), "a tenant must have a weight from"),
        (("t", 1, 2, 3), "a tenant must be a name, a (name, weight) pair or a Tenant"),
        (("t", 1, 0), "a tenant must have a concurrency that is an integer of at least 1"),
        (("t", 1, "101%"), "or a percentage up to 100"),
        (KeyError("tenant"), "strategies_fair_share raised KeyError('tenant') for task add"),
    ],
    ids=repr,
)
def test_strict_mode_raises_for_an_invalid_resolver_result(
    broker: Broker, make_app: MakeApp, value: Any, requirement: str
) -> None:
    def fair_share(_: OutgoingJob) -> Any:
        if isinstance(value, Exception):
            raise value
        return value

    with pytest.raises(FairShareError) as caught:
        make_app(strategies_fair_share=fair_share, strategies_strict=True).tasks["add"].delay()
    assert str(caught.value).startswith("strategies_fair_share r")
    assert requirement in str(caught.value)
    assert broker.get_list_lengths() == {}


class BrokenRepr:
    """Mimics a Django model whose repr() queries an unavailable database."""

    def __repr__(self) -> str:
        raise ConnectionError


@pytest.mark.parametrize("value", [3.5, BrokenRepr()], ids=["invalid", "broken"])
def test_invalid_tenant_is_ignored(broker: Broker, make_app: MakeApp, value: Any) -> None:
    app = make_app(strategies_fair_share=lambda _: value)
    app.tasks["add"].delay()
    run_job(app, app.tasks["add"].delay, fair_key="acme", fair_weight=2)
    app.send_task("add", headers={"fair_key": 3.5, "trace": "1"})
    assert broker.get_tenants() == [(None, None)] * 3
    assert broker.get_messages()[-1].headers["trace"] == "1"


@pytest.mark.parametrize(
    ("weight", "concurrency", "expected", "omitted"),
    [(0, 2, (None, 2), "weight"), (3, 0, (3, None), "concurrency limit")],
)
def test_an_invalid_weight_or_limit_leaves_the_rest_of_the_tenant(
    broker: Broker, make_app: MakeApp, caplog, weight, concurrency, expected, omitted
) -> None:
    """A job that lost its tenant would escape the tenant's pause, and could join another tenant."""
    app = make_app(strategies_fair_share=lambda _: ("acme", weight, concurrency))
    app.tasks["add"].delay()
    names = ("fair_key", "fair_weight", "fair_concurrency")
    app.send_task("add", headers=dict(zip(names, ("acme", weight, concurrency), strict=True)))
    found = [tuple(map(message.headers.get, names)) for message in broker.get_messages()]
    assert found == [("acme", *expected)] * 2
    assert f"Publishing a job without its {omitted}: " in caplog.text


def test_repeated_errors_are_logged_once_per_interval(
    broker: Broker,
    make_app: MakeApp,
    caplog: pytest.LogCaptureFixture,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    app = make_app(strategies_fair_share=lambda _: 3.5, strategies_group_key=lambda _: {}["order"])
    for _ in range(3):
        app.send_task("mail")
    assert caplog.messages == [
        (
            "Publishing a job without its tenant: strategies_fair_share returned 3.5 for task mail: "
            "a tenant must be a string, an integer or a UUID"
        ),
        (
            "Publishing a job without its group, so it may run out of order: "
            "strategies_group_key raised KeyError('order') for task mail"
        ),
    ]
    monkeypatch.setattr(validation, "LOG_INTERVAL", 0)
    app.send_task("mail")
    assert len(caplog.messages) == 4


def test_resolver_receives_the_publication(broker: Broker, make_app: MakeApp) -> None:
    publications: list[OutgoingJob] = []
    app = make_app(strategies_fair_share=publications.append, strategies_priority_levels=3)
    given = {"plan": "free"}
    result = app.tasks["add"].apply_async((1,), {"y": 2}, headers=given)
    app.send_task("add", exchange="news", routing_key="sport", priority=2)

    first, second = publications
    assert first == OutgoingJob("add", result.id, (1,), {"y": 2}, "celery", 1, given, app)
    assert [first.argument(name) for name in "xyz"] == [1, 2, None]
    assert (second.queue, second.priority) == (None, 2)


def test_each_task_of_a_canvas_group_has_its_own_tenant(broker: Broker, make_app: MakeApp) -> None:
    app = make_app(strategies_fair_share=get_first_argument)
    group(app.signature("add", (tenant,)) for tenant in ("a", None, "b", "a")).apply_async()
    assert [name for name, _ in broker.get_tenants()] == ["a", None, "b", "a"]


@pytest.mark.parametrize(
    ("value", "headers", "tenant"),
    [
        ("resolved", {"fair_key": "given"}, ("given", None)),
        ("resolved", {"fair_key": 42, "fair_weight": 2}, ("42", 2)),
        ("resolved", {"fair_key": None}, (None, None)),
        ("resolved", {"fair_weight": 2}, ("resolved", 2)),
        ("resolved", {}, ("resolved", None)),
        (NO_TENANT, {}, (None, None)),
        (None, {}, ("parent", 5)),
    ],
)
def test_precedence_is_headers_then_resolver_then_parent(
    broker: Broker, make_app: MakeApp, value: Any, headers: dict[str, Any], tenant: Any
) -> None:
    app = make_app(strategies_fair_share=lambda _: value)
    given = {**headers, "trace": "1"}
    run_job(app, lambda: app.send_task("add", headers=given), fair_key="parent", fair_weight=5)
    assert broker.get_tenants() == [tenant]
    assert broker.get_messages()[0].headers["trace"] == "1"
    assert given == {**headers, "trace": "1"}


def test_strict_mode_raises_for_an_invalid_header(broker: Broker, make_app: MakeApp) -> None:
    app = make_app(strategies_fair_share=True, strategies_strict=True)
    with pytest.raises(FairShareError, match=r"^header fair_key is '' for task add: a tenant must"):
        app.send_task("add", headers={"fair_key": ""})
    assert broker.get_list_lengths() == {}


def test_header_names_are_configurable(broker: Broker, make_app: MakeApp) -> None:
    app = make_app(
        strategies_fair_share=lambda _: ("acme", 2),
        strategies_fair_key_header="_schema_name",
        strategies_fair_weight_header="plan",
    )
    app.send_task("add", headers={"fair_key": "unrelated"})
    (message,) = broker.get_messages()
    expected = {"_schema_name": "acme", "plan": 2, "fair_key": "unrelated"}
    assert expected.items() <= message.headers.items()


def test_group_has_a_name_but_no_weight(broker: Broker, make_app: MakeApp) -> None:
    app = make_app(strategies_group_key=get_first_argument, strategies_strict=True)
    app.tasks["add"].delay("order-17")
    run_job(app, app.tasks["add"].delay, group_key="order-18")
    assert [message.headers["group_key"] for message in broker.get_messages()] == [
        "order-17",
        "order-18",
    ]
    with pytest.raises(FairShareError, match="a group must be a string, an integer or a UUID"):
        app.tasks["add"].delay(("order-17", 2))


def test_errbacks_carry_the_tenant(broker: Broker, make_app: MakeApp) -> None:
    # The process that publishes an errback may have no running job to inherit from.
    app = make_app(strategies_fair_share=get_first_argument, result_backend="cache+memory://")
    add = app.tasks["add"]
    errback, own = add.si(), add.si().set(headers={"fair_key": "own"})
    add.s("acme").on_error(errback).on_error(group(errback, own)).delay()
    (group([add.s("acme")]) | add.s().on_error(errback)).delay()

    task, in_chord = broker.get_messages()
    single, both = task.embed["errbacks"]
    chord = in_chord.embed["chord"]["options"]["link_error"]
    all_headers = [
        signature["options"]["headers"] for signature in (single, *both["kwargs"]["tasks"], *chord)
    ]
    assert [headers["fair_key"] for headers in all_headers] == ["acme", "acme", "own", "acme"]
    assert all_headers[2] == {"fair_key": "own"}
    assert errback.options == {}


def test_tenants_work_with_task_protocol_1(broker: Broker, make_app: MakeApp) -> None:
    app = make_app(strategies_fair_share=get_first_argument, task_protocol=1)
    app.send_task("add", ("acme",), link_error=app.signature("add"))
    run_job(app, app.tasks["add"].delay, fair_key="parent")
    assert [name for name, _ in broker.get_tenants()] == ["acme", "parent"]
    (errback,) = broker.get_messages()[0].embed["errbacks"]
    assert errback["options"]["headers"] == {"fair_key": "acme", "fair_inherited": True}


def test_invalid_settings_are_ignored_and_valid_ones_apply(
    broker: Broker, make_app: MakeApp, caplog: pytest.LogCaptureFixture
) -> None:
    invalid = {"strategies_priority_level": 3, "strategies_group_key": "nowhere:get_group"}
    app = make_app(strategies_fair_share=get_first_argument, **invalid)
    app.tasks["add"].delay("acme")
    app.tasks["add"].apply_async(("bolt",), queue=Queue("celery", max_priority=-1))
    assert [name for name, _ in broker.get_tenants()] == ["acme", "bolt"]
    typo, path = caplog.messages
    assert typo.endswith(
        "publishing: strategies_priority_level is not a setting; did you mean strategies_priority_levels?"
    )
    assert "strategies_group_key = 'nowhere:get_group': cannot be imported: ModuleNot" in path


def test_strict_mode_raises_on_every_publish_for_an_invalid_setting(
    broker: Broker, make_app: MakeApp
) -> None:
    app = make_app(strategies_fair_shar=True, strategies_strict=True)
    for _ in range(2):
        with pytest.raises(ImproperlyConfigured, match=r"^strategies_fair_shar is not .* mean str"):
            app.tasks["add"].delay()
    assert broker.get_list_lengths() == {}


def test_job_is_published_with_a_weight_of_any_type(broker: Broker, make_app: MakeApp) -> None:
    app = make_app(strategies_fair_share=lambda _: ("acme", Decimal("2.5")))
    app.tasks["add"].delay(1)
    app.send_task("add", headers={"fair_key": "acme", "fair_weight": object()})
    assert broker.get_tenants() == [("acme", 2.5), ("acme", None)]


def test_soft_time_limit_propagates_to_the_publishing_task(make_app: MakeApp) -> None:
    def interrupted(_: OutgoingJob) -> None:
        raise SoftTimeLimitExceeded

    with pytest.raises(SoftTimeLimitExceeded):
        make_app(strategies_fair_share=interrupted).tasks["add"].delay()


def test_strict_mode_does_not_change_priorities(broker: Broker, make_app: MakeApp) -> None:
    for strict in (False, True):
        make_app(task_queue_max_priority=3, strategies_strict=strict).tasks["add"].delay()
    assert broker.get_list_lengths() == {"celery": 2}


def test_resolver_that_publishes_is_not_called_recursively(
    broker: Broker, make_app: MakeApp
) -> None:
    app = make_app(strategies_fair_share=lambda job: job.app.send_task("add") and "acme")
    for _ in range(2):
        app.tasks["add"].delay()
    assert [name for name, _ in broker.get_tenants()] == [None, "acme"] * 2


def test_failing_lazy_setting_is_logged(
    broker: Broker, make_app: MakeApp, caplog: pytest.LogCaptureFixture
) -> None:
    app = make_app(
        strategies_fair_share=get_first_argument, strategies_ranks=SimpleLazyObject(lambda: 1 / 0)
    )
    app.tasks["add"].delay("acme")
    assert broker.get_tenants() == [("acme", None)]
    assert "strategies_ranks cannot be read: ZeroDivisionError" in caplog.text


def test_setup_takes_effect_although_the_app_has_published(
    broker: Broker, make_app: MakeApp
) -> None:
    app = make_app()
    app.tasks["add"].delay(1)
    setup(app, tenant=get_first_argument)
    app.tasks["add"].delay(2)
    assert broker.get_tenants() == [(None, None), ("2", None)]
