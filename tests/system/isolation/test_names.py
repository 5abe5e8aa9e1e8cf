"""No name escapes a limit, or stands for other tenants."""

from __future__ import annotations

import json

import pytest

from celery_strategies import Client, JobSelector, current_tenant, limit, setup
from celery_strategies.broker.models.ids import normalize_tenant

NAMES = {
    "long": "\u516c" * 171,
    "line break": "acme\n",
    "NUL": "acme\0x",
    "wildcard": "*",
    "half an emoji": "acme\ud83d",
    "long with half an emoji": "\ud83d" * 200,
}


@pytest.fixture(params=NAMES)
def name(request):
    return NAMES[request.param]


@pytest.fixture
def seen():
    return []


@pytest.fixture
def export(app, seen):
    setup(app, tenant=lambda job: job.argument("customer"))

    @app.task(name="export", shared=False)
    def export(customer):
        seen.append(current_tenant())

    return export


@pytest.mark.parametrize("kind", ["default", "own", "task"])
def test_a_limit_holds_for_any_name(app, export, make_worker, seen, name, kind):
    if kind == "task":
        limit(rate="1/h", per_tenant=True)(export)
    worker = make_worker()
    if kind == "default":
        Client(app).set_limit(each_tenant=True, rate="1/h")
    elif kind == "own":
        Client(app).set_limit(tenant=normalize_tenant(name), rate="1/h")
    for customer in (name, name, name + "2"):
        export.delay(customer)
    worker.drain()
    assert sorted(seen) == [name, name + "2"]


def test_an_empty_name_is_logged_and_limited(app, export, make_worker, seen, caplog):
    worker = make_worker(strategies_limits={"tenants": {"*": {"rate": "1/h"}}})
    export.delay("")
    export.delay("")
    worker.drain()
    assert seen == [None]
    assert "must not be empty" in caplog.text


def test_the_client_takes_the_name_or_its_alias(app, redis, export, make_worker, seen, name):
    client, worker = Client(app), make_worker()
    export.delay(name)
    assert json.loads(redis.client.lindex("jobs", 0))["headers"]["fair_key"] == name
    [unclassified] = client.list_jobs().jobs
    client.pause(tenant=name)
    export.delay("acme")
    worker.drain()
    assert seen == ["acme"]
    assert client.get_backlog("jobs", tenant=unclassified.tenant).total == 1
    assert client.cancel(JobSelector(tenant=name)).changed == 1


def test_code_that_limits_a_customer_cannot_limit_all(app):
    with pytest.raises(ValueError, match="each_tenant=True"):
        Client(app).set_limit(tenant="*", to=1)
