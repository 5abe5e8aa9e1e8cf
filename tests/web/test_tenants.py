"""The overview and the tenants page say who uses the slots and who suffers, now and later."""

from __future__ import annotations

import html
import json
import re
from datetime import datetime, timezone

import pytest

from celery_strategies.broker.models import QueueSpec


def read_chart(client, path: str = "") -> dict[str, list[float | None]]:
    """Return the lines of a page's chart of slots."""
    [data] = re.findall(r"id=\"plot-slots\".*?data-chart='(.*?)'", client.get(path).text)
    return {line["label"]: line["values"] for line in json.loads(data)["lines"]}


def format_time(seconds: float) -> str:
    return f"{datetime.fromtimestamp(seconds, timezone.utc):%Y-%m-%dT%H:%M:%S}Z"


@pytest.fixture
def crowd(app, clock, send_for_tenants, fake_worker):
    """Let acme hold three of four slots, while a job of bolt waits for five seconds."""
    app.conf.imports = ["celery_strategies"]  # Records when a job is published.
    web1 = fake_worker()
    send_for_tenants({"acme": 3, "bolt": 1})
    tags = [web1.fetch(slot).tag for slot in range(4)]
    send_for_tenants({"bolt": 1})
    clock.advance(5)
    return tags


def test_the_first_overview_names_the_heavy_tenant_and_the_remedy(crowd, client):
    client.http.application.config["APP_OPTION"] = "proj"
    text = client.read()
    assert "acme is crowding out others" in text
    assert "acme holds 3 of 4 slots in jobs, while bolt has waited 5.0 s" in text
    assert "celery -A proj strategies limit jobs acme --to 50%" in text
    assert re.search(r"acme 3 .* bolt 1 .* 5.0 s Needs attention", text)
    chart = read_chart(client)
    assert {name: line[-1] for name, line in chart.items()} == {"acme": 3, "bolt": 1, "capacity": 4}
    [url] = re.findall(r'hx-get="./(control\?action=limit.*?)"', client.get("").text)
    assert 'value="50%"' in client.get(html.unescape(url)).text


def test_the_tenant_is_named_again_an_hour_after_it_has_stopped(crowd, client, clock, store):
    client.read()
    during = f"from={format_time(clock.time() - 60)}&to={format_time(clock.time() + 60)}"
    store.purge("jobs", [0])
    for tag in crowd:
        store.ack(tag)
    clock.advance(3600)
    assert "acme crowded out others 60 min ago" in client.read()
    for path in ("tenants", f"tenants?{during}", "tenant?queue=jobs&name=acme"):
        assert re.search("acme crowded out others .* while bolt has waited", client.read(path))
    assert "crowded out" not in client.read("tenants?period=10 min")
    [row] = client.read_rows("tenants?period=10 min&search=ACM")
    assert row.startswith("acme last active ")
    assert "It was last active at" in client.read("tenant?queue=jobs&name=acme")


def test_the_chart_names_the_heaviest_tenants_and_sums_the_rest(
    clock, client, send, send_for_tenants, fake_worker
):
    counts = {"a": 7, "b": 6, "c": 5, "d": 4, "e": 3, "f": 2, "g": 1}
    web1 = fake_worker(slots=32)
    send_for_tenants(counts)
    send("no tenant")
    assert all(web1.fetch(slot) for slot in range(30))
    latest = {name: line[-1] for name, line in read_chart(client).items()}
    assert latest == {**dict(list(counts.items())[:5]), "no tenant": 2, "others": 3, "capacity": 32}
    own = read_chart(client, "tenant?queue=jobs&name=g")
    assert (own["g"][-1], own["others"][-1]) == (1, 29)


def test_a_tenant_that_has_just_taken_the_slots_is_in_the_chart(
    clock, client, store, send_for_tenants, fake_worker
):
    web1 = fake_worker(slots=6)
    send_for_tenants(dict.fromkeys("abcdef", 1))
    tags = [web1.fetch(slot).tag for slot in range(6)]
    for _ in range(4):
        client.read()
        clock.advance(5)
    send_for_tenants({"new": 2})
    for slot, tag in enumerate(tags):
        web1.fetch(slot, ack=tag)
    clock.advance(5)
    assert read_chart(client)["new"][-1] == 2


def test_a_tenant_is_listed_once_for_all_its_queues(
    clock, client, store, send_for_tenants, fake_worker
):
    fake_worker()
    for slot, queue in enumerate(("jobs", "reports")):
        send_for_tenants({"acme": 1}, queue)
        store.fetch("web1", slot, [QueueSpec(queue)])
    assert [row.split()[:2] for row in client.read_rows("") if "acme" in row] == [["acme", "2"]]


def test_an_app_without_tenants_gets_no_empty_box(client, send, fake_worker):
    send("a")
    fake_worker().fetch()
    assert not re.search("by tenant|No tenant", client.read())
    assert "Tenants need the setting strategies_fair_share" in client.read("tenants")
