"""When ``doctor`` suggests a queue for long tasks, and that its lines work."""

from __future__ import annotations

import itertools
import json

import pytest
from celery import Celery

from celery_strategies.admin.diagnosis.doctor import run_checks
from celery_strategies.broker.models import QueueOptions
from celery_strategies.contrib.stats.models import Stats, Usage, UsageByTenant
from celery_strategies.settings import LimitRule, read_settings
from tests.support.usage import send_usage
from tests.support.waiting import wait_until

pytestmark = pytest.mark.slow

EXPORTS = {"count": 8, "run_time": 120, "wait": 60}
CLICKS = {"count": 40, "run_time": 0.2, "wait": 50}


@pytest.fixture
def record(store, clock, fake_worker):
    """Report some jobs of each task in ``jobs``, which has four slots."""
    fake_worker("web1", "jobs", 4)
    numbers = itertools.count(1)

    def record(**tasks: dict[str, float]) -> None:
        usage = Usage()
        stats = {}
        for name, jobs in tasks.items():
            stats[name] = Stats(succeeded=int(jobs["count"]), yielded=int(jobs.get("yielded", 0)))
            for _ in range(stats[name].succeeded):
                usage.add_start(jobs["wait"])
                stats[name].run_times.observe(jobs["run_time"])
        report = UsageByTenant(clock.time() - 1, clock.time(), {None: usage}, tasks=stats)
        send_usage(store, "web1", next(numbers), "jobs", report)

    return record


def do_nothing() -> None:
    pass


def find(app: Celery):
    return [finding for finding in run_checks(app) if finding.check == "long tasks"]


def test_doctor_names_the_tasks_and_prints_the_configuration(record, command):
    record(export=EXPORTS, backup={**EXPORTS, "run_time": 40}, click=CLICKS)
    assert (
        "WARN  long tasks: at least 40 short jobs waited over 5 s in jobs in the last few minutes. "
        "Long tasks: export (runs 2 min), backup (runs 40.0 s). Short tasks: click\n"
        "      -> start the workers with -Q jobs,long, then merge these settings into your app's\n"
        '         app.conf.task_routes = {"export": {"queue": "long"}, "backup": {"queue": "long"}}\n'
        '         app.conf.strategies_limits = {"queues": {"long": {"to": "75%"}}}\n'
    ) in command("doctor")
    assert any(len(finding["config"]) == 2 for finding in json.loads(command("doctor --json")))


def test_small_exports_do_not_hide_large_ones(app, record):
    record(export={"count": 12, "run_time": 0.1, "wait": 0})
    record(export={"count": 4, "run_time": 7, "wait": 0}, click=CLICKS)
    assert "Long tasks: export" in find(app)[0].message


def test_a_wait_at_night_is_reported_for_a_day(app, record, clock):
    record(export=EXPORTS, click=CLICKS)
    clock.advance(9 * 3600)
    record(click={**CLICKS, "count": 9000, "wait": 0})
    [finding] = find(app)
    assert "40 short jobs waited over 30 s in jobs in the hour from" in finding.message
    clock.advance(17 * 3600)
    assert not find(app)


@pytest.mark.parametrize(
    ("exports", "clicks"),
    [
        pytest.param({"count": 100}, {"wait": 0.1}, id="only the long jobs wait"),
        pytest.param({}, {"count": 4}, id="hardly any jobs wait"),
        pytest.param({}, {"count": 9000}, id="the short jobs wait for each other"),
        pytest.param({"count": 3}, {}, id="too few long jobs to fill the slots"),
        pytest.param({}, {"wait": 3}, id="waits much shorter than a long job"),
        pytest.param({}, {"run_time": 20}, id="similar run times"),
        pytest.param({"run_time": 1}, {"run_time": 0.01}, id="no task is long"),
        pytest.param({"yielded": 3}, {}, id="the long jobs yield"),
    ],
)
def test_other_waits_are_not_reported(app, record, exports, clicks):
    record(export=EXPORTS | exports, click=CLICKS | clicks)
    assert not find(app)


def test_a_task_that_may_have_waited_for_its_limit_is_not_reported(app, record):
    app.conf.strategies_limits = {"tasks": {"work": {"rate": "1/s"}}}
    record(export=EXPORTS, work=CLICKS)
    assert not find(app)


@pytest.mark.parametrize(
    "options",
    [
        QueueOptions(single_active=True),
        QueueOptions(tenant_header="group", ordered=True),
        QueueOptions(queue_limit=LimitRule(percent=75)),
    ],
)
def test_no_task_is_moved_out_of_an_ordered_queue_or_one_for_long_tasks(
    app, store, record, options
):
    store.set_queue_options("jobs", options)
    record(export=EXPORTS, click=CLICKS)
    assert not find(app)


@pytest.mark.parametrize(
    ("url_setting", "namespace"),
    [("broker_url", None), ("BROKER_URL", None), ("CELERY_BROKER_URL", "CELERY")],
)
def test_the_lines_work_in_each_style_of_settings_and_end_the_finding(
    redis, record, url_setting, namespace
):
    def build_app(*lines: str) -> Celery:
        config = {url_setting: redis.url}
        exec("\n".join(lines), {}, config)
        app = Celery(set_as_current=False)
        app.config_from_object(config, namespace=namespace)
        app.task(name="export", shared=False)(do_nothing)
        return app

    record(export=EXPORTS, click=CLICKS)
    [finding] = find(build_app())
    changed = build_app(*finding.config)
    assert changed.amqp.router.route({}, "export")["queue"].name == "long"
    assert read_settings(changed.conf)[0].limits.queues["long"].percent == 75
    assert not find(changed)


@pytest.mark.filterwarnings("ignore::celery.exceptions.CDeprecationWarning")
def test_a_tasks_own_queue_is_pointed_out_and_a_limit_is_not_repeated(app, record):
    app.conf.strategies_limits = {"queues": {"long": {"to": "50%"}}}
    app.task(name="export", queue="jobs", shared=False)(do_nothing)
    record(export=EXPORTS, click=CLICKS)
    assert find(app)[0].config == (
        'app.conf.task_routes = {"export": {"queue": "long"}}',
        "# Remove queue= from the decorator of export, since it overrides the route.",
    )


@pytest.mark.parametrize("cure", [None, "a limit by command", "its own worker"])
def test_a_route_ends_the_finding_if_its_queue_cannot_fill_the_slots(
    app, record, fake_worker, command, cure
):
    app.conf.task_routes = {"late": {"queue": "exports"}}
    fake_worker("web2", "exports" if cure == "its own worker" else "jobs exports", 4)
    if cure == "a limit by command":
        command("set-limit --queue exports --to 75%")
    record(late=EXPORTS, click=CLICKS)
    assert bool(find(app)) == (cure is None)


def test_short_jobs_start_beside_long_ones_once_the_lines_are_added(app, start_worker, send, log):
    app.conf.imports = ["celery_strategies"]  # Records when a job is published.
    app.conf.strategies_fair_share = True
    worker = start_worker(slots=2)
    send("export export", "jobs", "late", 5)
    log.wait(2)
    send("click " * 10)
    [finding] = wait_until(lambda: find(app))
    worker.end()
    exec("\n".join(finding.config), {"app": app})
    app.amqp.flush_routes()  # As a restart of the producer would.
    app.amqp.router = app.amqp.Router()
    start_worker("jobs,long", slots=2)
    for tenant in ("acme", "bolt"):
        app.tasks["late"].apply_async([tenant, 600], headers={"fair_key": tenant})
    log.wait(15)
    send("click " * 5)
    assert log.wait(20)[14:] == ["acme", *["click"] * 5]
