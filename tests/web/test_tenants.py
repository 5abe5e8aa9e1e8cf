"""The overview and the tenants page say who uses the slots and who suffers, now and later."""

from __future__ import annotations

import html
import itertools
import json
import re
from datetime import datetime, timezone

import pytest

from celery_strategies.broker.models import QueueSpec
from celery_strategies.broker.usage.encoding import encode_report
from celery_strategies.broker.usage.models import Usage, UsageByTenant, shorten_name
from celery_strategies.broker.usage.storage import send_reports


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
    assert "celery -A proj strategies limit --queue jobs --tenant acme --to 50%" in text
    assert re.search(r"acme 3 .* bolt 1 .* 5.0 s Needs attention", text)
    chart = read_chart(client)
    assert {name: line[-1] for name, line in chart.items()} == {"acme": 3, "bolt": 1, "capacity": 4}
    [url] = re.findall(r'hx-get="./(control\?action=limit.*?)"', client.get("").text)
    assert 'value="50%"' in client.get(html.unescape(url)).text


def test_the_pages_of_tenants_say_who_is_crowding_now(crowd, client):
    assert [row.split()[:2] for row in client.read_rows("tenants")] == [
        ["acme", "crowding"],
        ["bolt", "jobs"],
    ]
    text = client.read("tenant?queue=jobs&name=acme")
    assert "acme holds 3 of 4 slots in jobs, while bolt has waited 5.0 s" in text
    assert "celery strategies limit --queue jobs --tenant acme --to 50%" in text
    assert "acme holds" not in client.read("tenant?queue=jobs&name=bolt")


def test_no_limit_offers_to_resume_one_queue_during_a_pause_in_all(crowd, client, command):
    command("limit --queue jobs --tenant acme --to 2")
    command("pause --tenant acme")
    rows = client.read_rows("limits")
    assert [row.endswith("Resume in all queues") for row in rows] == [True, True]


def test_the_tenant_is_named_again_an_hour_after_it_has_stopped(crowd, client, clock, store):
    client.read()
    assert "crowded out" not in client.read("tenants")  # So far, it may be a matter of a moment.
    clock.advance(5)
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


@pytest.fixture
def report(clock, store, send_for_tenants):
    """Let some time pass in which tenants hold slots: ``report(60, {"acme": 3})``."""
    send_for_tenants({})
    clock.advance(-clock.time() % 3600)
    numbers = itertools.count(1)

    def report(seconds: int, slots: dict[str, float]) -> None:
        clock.advance(seconds)
        tenants = {name: Usage(seconds * count) for name, count in slots.items()}
        encoded = encode_report(UsageByTenant(0, 1000 * seconds, tenants))
        send_reports(store, "web1", next(numbers), {"jobs": encoded})

    return report


def test_a_dashboard_that_starts_an_hour_late_ranks_the_tenants_by_slot_time(
    clock, build_client, send, make_worker
):
    worker = make_worker(slots=4, strategies_fair_share=True)
    send("a b c", "jobs", "work", 1, tenant="heavy")
    clock.advance(7)
    worker.drain()
    send("d", "jobs", "fail", tenant="failing")
    worker.run_for(clock, 600, interval=60)
    for slot in range(3):
        worker.finish(slot)
    worker.run_for(clock, 3600, interval=600)
    client = build_client()
    heavy, failing = client.read_rows("tenants")
    assert re.match(r"heavy jobs 30 min 100.0 % 3 0 7\.\d s 7\.\d s 0 0 0 0 ", heavy)
    assert re.match(r"failing jobs 0 ms 0.0 % 1 1 ", failing)
    assert max(read_chart(client, "tenants")["heavy"]) > 1
    assert "Slot time 30 min Share 100.0 %" in client.read("tenant?queue=jobs&name=heavy")
    assert client.read_rows("tenants?period=10 min") == []


def test_the_first_overview_names_a_tenant_that_stopped_an_hour_before(report, build_client):
    steady = {f"steady{number}": 0.5 for number in range(9)}  # Each has used more in total.
    report(600, {"heavy": 3, **steady})
    for _ in range(6):
        report(600, steady)
    client = build_client()
    assert re.search(r"Earlier peaks: heavy 3.0 slots, 60 min ago · steady", client.read())
    assert "Earlier peaks" not in client.read("?period=2 h")  # The table covers that time.


def test_last_night_is_answered_after_redis_has_forgotten_it(report, clock, build_client):
    evening = clock.time()
    report(3600, {"evening": 4})
    report(3600, {"night": 3, "evening": 1})
    client = build_client()
    client.read()
    report(2 * 86_400, {})
    night = f"tenants?from={format_time(evening + 3600)}&to={format_time(evening + 7200)}"
    assert [row.split()[:6] for row in client.read_rows(night)] == [
        ["night", "jobs", "3", "h", "75.0", "%"],
        ["evening", "jobs", "60", "min", "25.0", "%"],
    ]
    assert read_chart(client, night)["night"] == [3, 3]
    assert [row.split()[0] for row in client.read_rows("tenants?period=7 days")] == [
        "evening",
        "night",
    ]


def test_the_lighter_tenants_are_summed(report, client):
    report(60, {f"t{number}": 1 for number in range(200)})
    text = client.read("tenants")
    named = len(client.read_rows("tenants"))
    assert re.search(rf"All lighter tenants \d+ \w+ {100 - named / 2:.1f} %", text)


def test_the_time_in_which_nothing_was_recorded_is_a_gap(report, clock, build_client):
    for _ in range(2):
        report(3600, {"acme": 2})
        client = build_client()
        client.read()
        client.dashboard.sampler.stop()
        report(3 * 86_400, {})
    values = read_chart(build_client(), "tenants?period=7 days")["acme"]
    assert (values[0], values.count(2), None in values) == (2, 4, True)  # Two for each step.


def test_a_long_name_has_one_row(report, client, send_for_tenants):
    name = "x" * 1000
    report(60, {shorten_name(name): 1})
    send_for_tenants({name: 1})
    [row] = client.read_rows(f"tenants?search={name}")
    assert row.startswith(f"{name} jobs 60.0 s 100.0 % ")


@pytest.mark.parametrize(
    "name", [b"\xff\xfe", b"\\u001b[2J", b"*", b"y" * 100_000], ids=lambda name: repr(name[:9])
)
def test_a_hostile_name_breaks_neither_the_history_nor_a_page(
    name, app, clock, client, redis, send, send_for_tenants, fake_worker
):
    app.conf.imports = ["celery_strategies"]
    send("a b c d", tenant="NAME")
    messages = [each.encode().replace(b"NAME", name) for each in redis.client.lpop("jobs", 4)]
    redis.client.lpush("jobs", *messages)
    web1 = fake_worker()
    send_for_tenants({})
    assert all(web1.fetch(slot) for slot in range(4))
    send_for_tenants({"bolt": 1})
    clock.advance(5)
    assert "is crowding out others" in client.read()
    clock.advance(5)
    assert "crowded out others" in client.read("tenants?search=%00%ff")
    [incident] = client.dashboard.usage.get_incidents(0, 2**40)
    assert len(incident.message) < 500


def test_a_coarse_chart_has_the_peak_and_the_capacity_of_each_step(
    report, client, store, send, fake_worker
):
    client.read()
    report(3 * 3600, {"acme": 1})
    send("a b c")
    assert all(fake_worker().fetch(slot) for slot in range(3))
    client.read()
    report(100, {"acme": 1})
    chart = read_chart(client, "tenants?period=24 h")
    assert (chart["peak"][-1], chart["capacity"][-1]) == (3, 4)


@pytest.mark.parametrize("seconds", [1, 12, 40])
def test_the_chart_joins_earlier_usage_to_its_own_samples(report, client, seconds):
    report(120 + seconds, {"acme": 2})
    *earlier, _, _ = read_chart(client)["acme"]
    assert set(earlier) == {2}
