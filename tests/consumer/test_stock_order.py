"""An app can keep the order of stock Celery, and is told when it does not."""

from __future__ import annotations

import json
import logging
import re

import pytest
from kombu import Queue
from kombu.common import Broadcast

STOCK_ORDER = {"strategies_strategy": "round_robin", "strategies_priority_across_queues": True}
TWO_QUEUES = {"task_queues": [Queue("mail"), Queue("hooks")], "task_default_queue": "mail"}


def test_the_most_urgent_job_of_any_queue_goes_first_as_on_a_stock_worker(
    start_worker, send, log, stock
):
    for name, queue, priority in [
        *(("low", "mail", 9), ("normal", "mail", 3), ("normal", "mail", 3)),
        *(("lower", "hooks", 6), ("urgent", "hooks", 0)),
    ]:
        send(name, queue=queue, priority=priority)
    start_worker("mail,hooks", "-c", "1", stock=stock, **STOCK_ORDER)
    assert log.wait(5) == ["urgent", "normal", "normal", "lower", "low"]


@pytest.mark.parametrize(
    ("settings", "message"),
    [
        (
            {},
            "from the first of mail, hooks that has a job, and by priority only within that queue",
        ),
        (
            STOCK_ORDER,
            "the job with the highest priority in any queue, and among equals from mail, hooks in turn",
        ),
        ({"strategies_strategy": "least_busy"}, "from the least busy of mail, hooks, and by"),
        (
            {"strategies_strategy": "least_busy", "strategies_ranks": {"hooks": 1}},
            "from hooks, then from mail, and by",
        ),
        (
            {"strategies_strategy": sorted},
            "from mail, hooks in the order of builtins.sorted, and by",
        ),
    ],
    ids=["default", "stock", "shared", "ranked", "custom"],
)
def test_a_worker_with_several_queues_logs_its_order(app, make_worker, caplog, settings, message):
    caplog.set_level(logging.INFO)
    app.conf.update(settings)
    make_worker("mail")
    assert "Fetching" not in caplog.text
    make_worker("mail,hooks")
    assert f"Fetching {message}" in caplog.text


@pytest.fixture
def get_hints(command):
    def get() -> list[str]:
        findings = json.loads(command("doctor --json"))
        hints = [each["hint"] for each in findings if each["check"] in ("order", "queue order")]
        return [
            re.split("(?:stock order|stock Celery), set ", hint)[1].split(". ")[0] for hint in hints
        ]

    return get


IN_TURN, ACROSS = 'strategies_strategy = "round_robin"', "strategies_priority_across_queues = True"
PRIORITY_STEPS = {"queue_order_strategy": "priority", "priority_steps": [0, 4, 8]}


@pytest.mark.parametrize(
    ("settings", "expected"),
    [
        ({"task_default_priority": 5}, []),
        ({"task_queues": [Queue("jobs"), Broadcast("all")]}, []),
        (TWO_QUEUES, [IN_TURN]),
        ({"task_routes": {"work": {"queue": "hooks"}}}, [IN_TURN]),
        ({**TWO_QUEUES, "task_default_priority": 5}, [IN_TURN, ACROSS]),
        ({**TWO_QUEUES, "broker_transport_options": PRIORITY_STEPS}, [ACROSS]),
        (
            {**TWO_QUEUES, "broker_transport_options": {"queue_order_strategy": "sorted"}},
            ["strategies_ranks = {'hooks': 1, 'mail': 2}"],
        ),
        ({**TWO_QUEUES, **STOCK_ORDER, "task_default_priority": 5}, []),
        (
            {
                **TWO_QUEUES,
                "task_default_priority": 5,
                "strategies_strategy": "priority",
                "strategies_priority_across_queues": False,
            },
            [],
        ),
    ],
    ids=[
        "one queue",
        "broadcast",
        "two",
        "routes",
        "priority",
        "steps",
        "sorted",
        "stock",
        "chosen",
    ],
)
def test_doctor_names_the_settings_that_restore_the_stock_order(app, get_hints, settings, expected):
    app.conf.update(settings)
    assert get_hints() == expected


def test_doctor_judges_the_order_by_the_running_workers_and_the_waiting_jobs(
    app, make_worker, send, get_hints
):
    app.conf.update(TWO_QUEUES)
    make_worker("mail")
    assert get_hints() == []
    make_worker("mail,hooks")
    send("a", queue="hooks", priority=3)
    assert get_hints() == [IN_TURN, ACROSS]


@pytest.mark.parametrize("across_queues", [False, True])
def test_explain_follows_the_order_of_the_worker(app, make_worker, send, command, across_queues):
    app.conf.strategies_priority_across_queues = across_queues
    make_worker("mail,hooks")
    send("low", queue="mail", priority=9, task_id="low")
    send("urgent", queue="hooks", priority=0, task_id="urgent")
    assert ("hooks has 1 higher-priority job" in command("explain low")) == across_queues
    assert ("fetches from mail" in command("explain urgent")) != across_queues
