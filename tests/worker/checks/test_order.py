"""A starting worker and ``doctor`` warn about the two defaults that can surprise, until the app has chosen."""

from __future__ import annotations

import json

import pytest
from kombu import Queue
from kombu.common import Broadcast

from celery_strategies import setup
from celery_strategies.settings import load_settings
from celery_strategies.worker import checks

ORDERED = {"strategies_single_active_consumer": ["ledger"]}
FAIR = {"strategies_fair_share": True}


@pytest.fixture(params=["worker", "doctor"])
def find(request, app, make_worker, command):
    """Return the findings about the order of a worker's queues, by the names of their checks."""

    def find(queues: str) -> dict[str, str]:
        if request.param == "worker":
            settings = load_settings(app.conf)
            declared = [app.amqp.queues[name] for name in queues.split(",")]
            found = checks.run("queues", app, settings, declared, None)
            findings = [vars(finding) for finding in checks.remove_silenced(found, settings)]
        else:
            make_worker(queues)
            # A note on the silenced findings may follow, from the standard error.
            findings, _ = json.JSONDecoder().raw_decode(command("doctor --json"))
        return {
            finding["check"]: f"{finding['message']}: {finding['hint']}"
            for finding in findings
            if finding["check"].endswith("order")
        }

    return find


@pytest.mark.parametrize(
    ("ranks", "expected"),
    [
        ({}, "a flood in alerts would starve imports, mail. These queues have no rank"),
        ({"alerts": 1}, "a flood in imports would starve mail. These queues have no rank"),
        (
            {"alerts": 1, "mail": 1},
            "a flood in alerts would starve mail. These queues have the same rank",
        ),
    ],
    ids=["none", "one", "equal"],
)
def test_queues_of_equal_rank_are_named_with_the_cure(app, find, ranks, expected):
    app.conf.strategies_ranks = ranks
    [(check, text)] = find("alerts,imports,mail").items()
    assert check == "queue order"
    assert text.startswith(expected)
    assert 'strategies_strategy = "least_busy"' in text
    assert "rank only queues that cannot flood" in text
    assert ("round_robin" in text) == (not ranks)


@pytest.mark.parametrize(
    "settings",
    [
        {"strategies_ranks": {"alerts": 1, "mail": 2}},
        {"strategies_strategy": "priority"},
        {"strategies_strategy": "least_busy"},
        {"broker_transport_options": {"queue_order_strategy": "priority"}},
        {"strategies_silenced_checks": ["queue order"]},
        {
            "task_queues": [Queue("alerts"), Broadcast("mail", unique=False, queue="mail")],
            "strategies_ranks": {"alerts": 1},
        },
    ],
    ids=["ranks", "priority", "least_busy", "Kombu's option", "silenced", "broadcast"],
)
def test_an_app_that_has_chosen_its_order_of_queues_is_not_warned(app, find, settings):
    app.conf.update(settings)
    assert find("alerts,imports,mail") == {}


def test_setup_has_chosen_the_strategy(app, find):
    setup(app)
    assert find("alerts,imports,mail") == {}


@pytest.mark.parametrize(
    "settings",
    [
        ORDERED,
        {"task_queues": [Queue("ledger", queue_arguments={"x-single-active-consumer": True})]},
    ],
    ids=["setting", "argument"],
)
def test_an_ordered_queue_with_fair_share_is_named_with_the_cure(app, find, settings):
    app.conf.update(settings, **FAIR, strategies_fair_share_exclude=["batch"])
    [(check, text)] = find("ledger").items()
    assert check == "tenant order"
    assert text.startswith("fair share gives each tenant its own order in ledger")
    assert (
        'drain the queue, and then set strategies_fair_share_exclude = ["batch", "ledger"]' in text
    )
    assert 'add "tenant order" to strategies_silenced_checks' in text


@pytest.mark.parametrize(
    "settings",
    [
        {},
        {"strategies_group_mode": "fifo"},
        {**FAIR, "strategies_fair_share_exclude": ["ledger"]},
        {**FAIR, "strategies_silenced_checks": ["tenant order"]},
    ],
    ids=["no tenants", "groups", "excluded", "silenced"],
)
def test_an_app_that_has_chosen_the_order_of_its_ledger_is_not_warned(app, find, settings):
    app.conf.update(settings, **ORDERED)
    assert find("ledger") == {}


@pytest.mark.parametrize("silenced", ["queue order", "tenant order", "order", "fair share"])
def test_silencing_one_check_hides_no_other(app, find, silenced):
    app.conf.update(ORDERED, **FAIR, strategies_silenced_checks=[silenced])
    assert set(find("ledger,mail")) == {"queue order", "tenant order"} - {silenced}


@pytest.mark.parametrize(
    ("queues", "options", "expected"),
    [
        ("ledger,mail", (), ["queue order", "tenant order"]),
        ("mail,hooks", ("--strategy", "priority"), []),
        ("mail,hooks", ("--rank", "hooks=1"), []),
    ],
    ids=["both", "--strategy", "--rank"],
)
def test_a_real_worker_warns_about_its_own_queues_and_options(
    start_worker, command, queues, options, expected
):
    log = start_worker(queues, *options, pool="solo", **ORDERED, **FAIR).log()
    assert [check for check in ("queue order", "tenant order") if f"({check})" in log] == expected
    assert ("queue order" in command("doctor")) == ("queue order" in expected)
