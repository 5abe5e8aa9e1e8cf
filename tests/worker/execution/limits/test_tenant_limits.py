"""Task limits that apply to each tenant separately."""

from __future__ import annotations

import pytest

from celery_strategies import Backoff, ImproperlyConfigured, Tenant, limit, tenant
from celery_strategies.publishing.limits import get_job_limits
from celery_strategies.settings import LimitSettings, load_settings


@pytest.fixture(autouse=True)
def _fair_share(app):
    app.conf.strategies_fair_share = True


@pytest.fixture
def send_all(send):
    """Publish long jobs whose tenant is the first letter of their name. Those with an n have none."""

    def send_all(names, queue="jobs", **options):
        for name in names.split():
            with tenant(None if name[0] == "n" else name[0]):
                send(name, queue, "work", 60, **options)

    return send_all


@pytest.mark.parametrize("protocol", [1, 2])
def test_each_tenant_has_the_limit_in_all_queues_and_jobs_without_one_share_it(
    app, make_worker, send_all, log, command, protocol
):
    app.conf.task_protocol = protocol
    limit(to=1, per_tenant=True)(app.tasks["work"])
    send_all("a1 a2 b1 n1 n2")
    send_all("a3", "other")
    make_worker("jobs,other", slots=6).drain()
    assert sorted(log.read()) == ["a1", "b1", "n1"]
    command("set-limit --task work[a] --to 3")
    command("set-limit --task work[] --to 2")
    make_worker("jobs,other", slots=6).drain()
    assert sorted(log.read()) == ["a1", "a2", "a3", "b1", "n1", "n2"]
    command("set-limit --task work[later] --to 3")
    assert "one of its limits: work[" in command("set-limit --task work --to 3", exit_code=1)


@pytest.mark.parametrize(
    ("declared", "entry", "started"),
    [
        (None, {"per_tenant": True}, 2),
        (False, {"per_tenant": True}, 2),
        (True, {}, 2),
        (True, {"per_tenant": False}, 1),
    ],
)
def test_the_settings_override_per_tenant_only_if_they_name_it(
    app, make_worker, send_all, log, declared, entry, started
):
    if declared is not None:
        limit(to=9, per_tenant=declared)(app.tasks["work"])
    send_all("a1 a2 b1 b2")
    make_worker(slots=4, strategies_limits={"tasks": {"work": {"to": 1, **entry}}}).drain()
    assert len(log.read()) == started


def test_a_job_whose_tenant_is_unresolved_does_not_escape_the_limit(app, make_worker, send, log):
    app.conf.strategies_fair_share = lambda _: 1 / 0
    limit(to=1, per_tenant=True)(app.tasks["work"])
    send("a b", "jobs", "work", 60)
    make_worker(slots=2).drain()
    assert log.read() == ["a"]


def test_a_key_divides_a_tenants_limit_and_no_name_reaches_another_tenants(app):
    task = limit(to=1, per_tenant=True, key=lambda key: key)(app.tasks["work"])
    names = [
        get_job_limits(task, LimitSettings(), [key], {}, name)[0].name
        for name, key in (("a", "b][c"), ("a][b", "c"), (None, "c"))
    ]
    assert names == ["work[a][b][c]", r"work[a\][b][c]", "work[][c]"]


@pytest.mark.parametrize("name", [None, "api"])
def test_a_backoff_suspends_only_the_jobs_tenant(app, clock, make_worker, name):
    runs = []

    @app.task(shared=False)
    @limit(to=5, per_tenant=True, name="api")
    def call(label):
        runs.append(label)
        if len(runs) == 1:
            raise Backoff(60, name)

    for label in ("a1", "a2", "b1", "b2"):
        with tenant(label[0]):
            call.apply_async([label], queue="jobs")
    worker = make_worker()
    worker.drain()
    assert runs == ["a1", "b1", "b2"]
    clock.advance(61)
    worker.drain()
    assert runs[3:] == ["a1", "a2"]


def test_per_tenant_is_a_boolean_and_only_for_tasks():
    with pytest.raises(ImproperlyConfigured, match="per_tenant = 'yes': must be True or False"):
        limit(to=1, per_tenant="yes")
    for section, error in (("tasks", "must be True or False"), ("queues", "key 'per_tenant'")):
        with pytest.raises(ImproperlyConfigured, match=error):
            load_settings({"strategies_limits": {section: {"x": {"to": 1, "per_tenant": 1}}}})


@pytest.mark.slow
def test_a_limit_for_each_tenant_without_fair_share_stops_the_worker(start_worker):
    limits = {"tasks": {"work": {"to": 1, "per_tenant": True}}}
    worker = start_worker(wait=False, strategies_fair_share=None, strategies_limits=limits)
    worker.wait_for_line("limit of task work: per_tenant = True: requires strategies_fair_share")
    assert worker.wait() != 0


def test_a_smaller_limit_for_a_long_task_leaves_room_for_the_tenants_other_jobs(
    app, make_worker, send, send_all, log
):
    limit(to=3, per_tenant=True)(app.tasks["work"])
    send_all("a1 a2 a3 a4 a5 a6")
    with tenant("a"):
        send("mail1 mail2 mail3", "jobs", "late", 60)
    make_worker(slots=9, strategies_limits={"tenants": {"*": {"to": 5}}}).drain()
    assert sorted(log.read()) == ["a1", "a2", "a3", "mail1", "mail2"]


def test_a_plan_that_returns_to_the_default_loses_its_limit(make_worker, send, log):
    worker = make_worker(slots=9, strategies_limits={"tenants": {"*": {"to": 2}}})
    with tenant(Tenant("a", concurrency=4)):
        send("a " * 8, "jobs", "work", 60)
    worker.drain()
    assert len(log.read()) == 4
    with tenant(Tenant("a", concurrency="default")):
        send("a", "jobs", "work", 60)
    for slot in range(4):
        worker.finish(slot)
    worker.drain()
    assert len(log.read()) == 4 + 2
