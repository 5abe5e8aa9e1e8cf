"""A newcomer's mistake works, or is named once with its cure. A correct set-up stays silent."""

from __future__ import annotations

import json
import sys
from decimal import Decimal
from uuid import UUID

import pytest
from celery import Celery

from celery_strategies import Client, JobSelector, setup
from celery_strategies.settings import load_settings
from celery_strategies.worker import checks
from tests.support.project import make_app
from tests.support.waiting import wait_until

FAIR = {"strategies_fair_share": True}
LEVELS = {"strategies_priority_levels": 3}


@pytest.fixture
def stock_producer(redis):
    """An app that publishes as one that has not loaded the package."""
    with make_app(redis.url, {"broker_url": redis.url}) as app:
        yield app


@pytest.fixture
def run_jobs(make_worker, caplog):
    """Publish a job with each dict of options, twice over. Run them all, and return the worker's warnings."""

    def run_jobs(producer, settings, *calls):
        worker = make_worker(slots=2, **settings)
        for options in 2 * calls:
            producer.send_task("work", ["job"], **options)
        worker.drain()
        return [line for line in caplog.messages if line.startswith("System check")]

    return run_jobs


@pytest.fixture
def doctor(command):
    return lambda: [
        f"{finding['message']}: {finding['hint']}"
        for finding in json.JSONDecoder().raw_decode(command("doctor --json"))[0]
    ]


def check_app(app):
    found = checks.run("app", app, load_settings(app.conf), {})
    return [f"{finding.message}: {finding.hint}" for finding in found]


def test_a_stock_producer_can_pass_a_uuid_and_a_decimal(app, stock_producer, make_worker, log):
    worker = make_worker(**FAIR)
    acme, bolt = UUID(int=1), UUID(int=2)
    for name, tenant, weight in [("a", acme, Decimal("2.0"))] * 4 + [("b", bolt, 1)] * 2:
        stock_producer.send_task(
            "work", [name], headers={"fair_key": tenant, "fair_weight": weight}
        )
    with Client(app) as client:
        assert client.get_backlog("jobs", tenant=acme).total == 4
        assert len(client.list_jobs(JobSelector(tenant=bolt)).jobs) == 2
    worker.drain()
    assert "".join(log.read()) == "aabaab"


@pytest.mark.parametrize(
    ("settings", "options", "problem", "cure"),
    [
        (LEVELS, {"priority": 1}, "ignores the priority levels", "`import celery_strategies`"),
        (LEVELS, {}, "has not loaded celery_strategies", "`import celery_strategies`"),
        ({}, {"headers": {"fair_key": "a"}}, "fair share is off", "strategies_fair_share = True"),
        ({}, {"headers": {"group_key": "a"}}, "groups are off", "strategies_group_mode"),
        (FAIR, {"headers": {"fair_key": ["a", 2]}}, "fair_key is ['a', 2]", "an integer or a UUID"),
        (FAIR, {"headers": {"fair_key": True}}, "fair_key is True", "an integer or a UUID"),
        (FAIR, {"headers": {"fair_key": ""}}, "fair_key is ''", "not empty"),
        (FAIR, {"headers": {"fair_key": "a", "fair_weight": 0}}, "fair_weight 0", "positive"),
        (FAIR, {"headers": {"fair_key": "a", "fair_weight": "high"}}, "'high'", "positive"),
        (FAIR, {"headers": {"fair-key": "a"}}, "fair-key, which has no effect", "fair_key?"),
        (FAIR, {"headers": {"group_key": "a"}}, "groups are off", "exclude each other"),
        ({"strategies_group_mode": "fifo"}, {"headers": {"fair_key": "a"}}, "is off", "exclude"),
        ({"STRATEGIES_HISTORY": 1}, {"headers": {"fair_key": "a"}}, "off", "STRATEGIES_FAIR_SHARE"),
        (FAIR, {"fair_key": "a"}, "the option fair_key", "headers={'fair_key': 'acme'}"),
    ],
)
def test_a_mistake_in_a_message_is_named_once(
    run_jobs, stock_producer, log, settings, options, problem, cure
):
    [warning] = run_jobs(stock_producer, settings, options)
    assert problem in warning
    assert cure in warning.partition("Hint")[2]
    assert log.read() == ["job", "job"]


def test_a_priority_beyond_the_levels_is_named(app, run_jobs):
    [warning] = run_jobs(app, LEVELS, {"priority": 9})
    assert "has priority 9, which counts as 2, the lowest in queue jobs" in warning


@pytest.mark.parametrize("settings", [{}, {**FAIR, "task_queue_max_priority": 9}])
def test_two_priorities_that_count_as_one_are_named(app, run_jobs, settings):
    [warning] = run_jobs(app, settings, {"priority": 2}, {"priority": 0})
    assert "strategies_priority_levels" in warning
    assert "has priority 0, which queue jobs does not tell from 2" in warning


@pytest.mark.parametrize(
    ("settings", "calls"),
    [
        ({}, [{}, {"priority": 5}, {"priority": 9}]),
        ({"task_queue_max_priority": 9}, [{}, {"priority": 5}]),
        (LEVELS, [{}, {"priority": 0}, {"priority": 2}]),
        (FAIR, [{}, {"headers": {"fair_key": 7, "fair_weight": 0.5}}]),
        ({"strategies_limits": {"tenants": {"*": {"to": 1}}}}, [{"headers": {"fair_key": "a"}}]),
        ({"strategies_silenced_checks": ["fair share"]}, [{"headers": {"fair_key": "a"}}]),
    ],
)
def test_correct_calls_are_silent(app, run_jobs, settings, calls):
    assert run_jobs(app, settings, *calls) == []


def test_a_stock_producer_with_a_step_for_each_level_is_silent(run_jobs, stock_producer):
    steps = {"broker_transport_options": {"priority_steps": [0, 1, 2]}}
    stock_producer.conf.update(steps)
    assert run_jobs(stock_producer, LEVELS | steps, {"priority": 1}) == []


@pytest.mark.parametrize(
    ("setting", "value"),
    [
        ("strategies_ranks", {"legder": 1}),
        ("strategies_priority_levels", {"Ledger": 3}),
        ("strategies_single_active_consumer", ["ledgers"]),
        ("strategies_limits", {"queues": {"ledgr": {"to": 1}}}),
    ],
)
def test_a_worker_names_a_misspelling_of_its_queue(app, setting, value):
    app.amqp.queues.select(["ledger"])
    app.conf[setting] = value
    [finding] = check_app(app)
    assert finding.startswith(f"{setting} names the queue ")
    assert finding.endswith("did you mean ledger?")


@pytest.mark.parametrize(
    ("own", "other"),
    [
        ("ledger-eu", "ledger-us"),
        ("shard10", "shard11"),
        ("processing", "preprocessing"),
        ("high", "higher"),
        ("reports", "exports"),
        ("mail", "mail_bulk"),
    ],
)
def test_a_worker_is_silent_about_the_queue_of_another(app, own, other):
    app.amqp.queues.select([own])
    app.conf.strategies_single_active_consumer = [other]
    assert check_app(app) == []


@pytest.mark.parametrize(
    "routes",
    [
        {"send": {"queue": "mail"}},
        {"send": "mail"},
        [{"resize": {"queue": "main"}}, {"send": {"queue": "mail"}}],
        ([("send*", {"queue": "mail"})],),
        [lambda name, *args, **kwargs: {"queue": "mail"}],
        [("send*", {"queue": "mail"})],
    ],
    ids=["dict", "dict of names", "list of dicts", "pairs", "router", "malformed"],
)
def test_a_worker_is_silent_about_a_similar_queue_that_has_a_route(app, routes):
    app.conf.update(task_routes=routes, strategies_single_active_consumer=["mail"])
    app.amqp.queues.select(["main"])
    assert check_app(app) == []


def test_a_misspelt_queue_is_named_with_the_apps_own_key(redis):
    config = {"CELERY_BROKER_URL": redis.url, "CELERY_STRATEGIES_RANKS": {"legder": 1}}
    with Celery(set_as_current=False, config_source=config, namespace="CELERY") as app:
        app.amqp.queues.select(["ledger"])
        [finding] = check_app(app)
    assert finding.startswith("CELERY_STRATEGIES_RANKS names the queue legder")


def test_doctor_names_a_queue_that_no_worker_and_no_job_has(app, make_worker, doctor):
    app.conf.strategies_single_active_consumer = ["books", "jobs"]
    assert doctor() == []
    make_worker()
    [finding] = doctor()
    assert finding.startswith("strategies_single_active_consumer names the queue books")
    assert finding.endswith("The queues in use are jobs")


def test_doctor_says_if_no_job_has_a_tenant(make_worker, send, doctor, clock):
    worker = make_worker(**FAIR)
    assert doctor() == []
    send("a b c", headers={"tenant": "acme"})
    worker.run_for(clock, 10)
    [finding] = doctor()
    assert finding.startswith("fair share is on, but 3 jobs started, and none had a tenant")
    assert "headers={'fair_key': 'acme'}" in finding
    send("c", tenant="acme")
    worker.run_for(clock, 10)
    assert doctor() == []


@pytest.mark.parametrize(
    ("queue", "settings", "is_reported"),
    [
        ("jobs", FAIR, True),
        ("alerts", FAIR, False),
        ("alerts", {"strategies_fair_share": lambda job: None}, True),
        ("ledger", {"strategies_fair_share": lambda job: None}, False),
    ],
    ids=["beside tenants", "whole queue", "tenant function", "ordered"],
)
def test_doctor_accepts_a_queue_that_is_meant_to_have_no_tenants(
    make_worker, send, doctor, clock, queue, settings, is_reported
):
    ordered = {"strategies_single_active_consumer": ["ledger"], "strategies_strategy": "priority"}
    ordered["strategies_silenced_checks"] = ["tenant order"]
    worker = make_worker("jobs,alerts,ledger", **settings, **ordered)
    send("a", tenant="acme")
    worker.run_for(clock, 10)
    send("b c d", queue, "work", 1)
    worker.step()
    found = [finding.partition(":")[0] for finding in doctor()]
    assert found == [f"{queue} has 2 jobs with no tenant"] * is_reported


@pytest.mark.parametrize(
    ("config", "namespace", "suggestion"),
    [
        ({"CELERY_FAIR_SHARE": True}, None, "CELERY_STRATEGIES_FAIR_SHARE"),
        ({"CELERY_STRATEGY_RANKS": {}}, "CELERY", "CELERY_STRATEGIES_RANKS"),
        ({"CELERY_STRATEGY": "max_len"}, None, "CELERY_STRATEGIES_STRATEGY"),
        ({"single_active_consumer": []}, None, "strategies_single_active_consumer"),
        ({"STRATEGY": "the project's own"}, None, None),
        ({"PRIORITY_LEVELS": ["low", "high"]}, "CELERY", None),
        ({"PRIORITY_LEVELS": 3, "STRATEGIES_PRIORITY_LEVELS": 3}, None, None),
    ],
)
def test_a_setting_without_its_prefix_is_named(config, namespace, suggestion):
    app = Celery(set_as_current=False, config_source=config, namespace=namespace)
    expected = (
        f"{next(iter(config))} is not a setting, and has no effect: did you mean {suggestion}?"
    )
    assert check_app(app) == ([expected] if suggestion else [])


@pytest.mark.parametrize(
    ("settings", "options", "is_named"),
    [
        ({}, {}, True),
        ({"strategies_silenced_checks": ["backlog limit", "fair share", "priorities"]}, {}, True),
        ({"strategies_silenced_checks": ["producers"]}, {}, False),
        ({"strategies_max_backlog": {"other": 100}}, {}, False),
        ({"strategies_fair_share_exclude": ["jobs"]}, {}, False),
        ({}, {"headers": {}}, False),
    ],
    ids=["named", "others silenced", "silenced", "other queue", "excluded", "no tenant"],
)
def test_a_producer_that_skips_the_backlog_limit_is_named(
    stock_producer, run_jobs, settings, options, is_named
):
    settings = {**FAIR, "strategies_max_backlog": 100, **settings}
    warnings = run_jobs(stock_producer, settings, {"headers": {"fair_key": "acme"}, **options})
    assert len(warnings) == is_named
    for warning in warnings:
        assert "was not checked against strategies_max_backlog, because its producer" in warning
        assert "`import celery_strategies` in your celeryconfig" in warning


def test_a_producer_that_checks_the_backlog_limit_is_not_named(app, run_jobs):
    app.conf.update(FAIR, strategies_max_backlog=100)
    assert run_jobs(app, {}, {"headers": {"fair_key": "acme"}}) == []


def test_a_misspelt_excluded_queue_is_named(app):
    app.conf.update(FAIR, strategies_fair_share_exclude=["legder"], task_routes={"work": "ledger"})
    [finding] = check_app(app)
    assert finding.startswith("strategies_fair_share_exclude names the queue legder")
    assert finding.endswith("did you mean ledger?")


def test_a_celeryconfig_that_the_app_has_not_loaded_is_named(app, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.delitem(sys.modules, "celeryconfig", raising=False)
    assert check_app(app) == []
    (tmp_path / "celeryconfig.py").write_text("CELERY_STRATEGIES_FAIR_SHARE = True")
    setup(app)
    [finding] = check_app(app)
    assert 'call app.config_from_object("celeryconfig")' in finding


def test_judoscale_is_named_if_jobs_wait_outside_of_celerys_list(app, monkeypatch):
    monkeypatch.setitem(sys.modules, "judoscale.celery", sys)
    assert check_app(app) == []
    app.conf.update(FAIR)
    [finding] = check_app(app)
    assert finding.startswith("Judoscale reads Celery's list")


@pytest.mark.parametrize(
    ("settings", "ignored"),
    [
        ({"strategies_single_active_consumer": ["jobs"]}, "the order of queue jobs"),
        (
            {"strategies_ranks": {"jobs": 1}, **FAIR},
            "the order among its queues and fair share",
        ),
        ({"strategies_single_active_consumer": ["ledger"]}, None),
        ({**FAIR, "strategies_silenced_checks": ["stock workers"]}, None),
    ],
    ids=["ordered", "ranks", "other queue", "silenced"],
)
def test_a_stock_worker_starts_and_says_what_it_ignores(start_worker, tmp_path, settings, ignored):
    (tmp_path / "proj.py").write_text(
        "import celery_strategies\nfrom tests.support.project import app"
    )
    log = start_worker("jobs,other", stock=True, pool="solo", project="proj", **settings).log()
    assert "OFF (needs `celery worker -P strategies`)" in log
    warnings = [line.partition("): ")[2] for line in log.splitlines() if "System check" in line]
    expected = f"this worker ignores {ignored}. Hint: use `celery worker -P strategies`"
    assert warnings == ([expected] if ignored else [])


def test_a_stock_worker_of_an_ordered_queue_is_named_by_doctor_and_by_our_workers(
    app, start_worker, doctor
):
    start_worker("jobs", "-n", "old@test", stock=True, pool="solo")
    app.conf.strategies_single_active_consumer = ["jobs"]
    assert doctor() == [
        "jobs is not run in order, because it has only stock workers: old@test: start them with -P strategies"
    ]
    worker = start_worker(pool="threads")
    wait_until(lambda: "jobs also has stock workers: old@test" in worker.log())


@pytest.mark.parametrize("option", ["--strategy=max_len", "--rank=jobs=1", "--consumer-priority=0"])
def test_our_options_stop_a_stock_worker(start_worker, tmp_path, option):
    (tmp_path / "proj.py").write_text(
        "import celery_strategies\nfrom tests.support.project import app"
    )
    worker = start_worker("jobs", option, stock=True, pool="solo", project="proj", wait=False)
    assert worker.wait() == 1
    assert f"{option.partition('=')[0]} = " in worker.log()
    assert "needs `celery worker -P strategies`" in worker.log()


@pytest.mark.parametrize(
    ("section", "name", "cure"),
    [
        ("tenants", "server:*", "Tenant(name, concurrency=1)"),
        ("tasks", "reports.*", "name each task"),
        ("queues", "bulk-*", "name each queue"),
    ],
)
def test_a_limit_for_a_pattern_is_named(app, section, name, cure):
    app.conf.strategies_limits = {"tenants": {"*": {"to": 5}}} | {section: {name: {"to": 1}}}
    [finding] = check_app(app)
    assert f"whose name is {name}, because names are not patterns" in finding
    assert cure in finding


@pytest.mark.parametrize("line", ["pause", "set-limit --to 1"])
def test_a_command_for_a_pattern_says_that_it_is_none(make_worker, command, line):
    make_worker(**FAIR)
    assert "is not a pattern" in " ".join(command(f"{line} --tenant server:*").split())
