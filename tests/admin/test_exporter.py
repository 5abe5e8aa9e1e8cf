"""Prometheus metrics."""

from __future__ import annotations

import pytest
from prometheus_client import CollectorRegistry, generate_latest
from prometheus_client.parser import text_string_to_metric_families

from celery_strategies.admin.exporter import MetricsCollector
from celery_strategies.broker.models import LimitId, QueueOptions, TaskLimit
from celery_strategies.settings import LimitRule


def scrape(app, tenants: int = 1) -> dict[tuple[str, ...], float]:
    """Return all metrics, by name and labels."""
    registry = CollectorRegistry()
    registry.register(MetricsCollector(app, tenants))
    families = text_string_to_metric_families(generate_latest(registry).decode())
    return {
        (sample.name.removeprefix("celery_strategies_"), *sample.labels.values()): sample.value
        for family in families
        for sample in family.samples
    }


def test_metrics_are_current_and_tenant_series_are_capped(app, send, store, fake_worker):
    store.set_queue_options(
        "jobs", QueueOptions(tenant_header="fair_key", tenant_limits={"whale": LimitRule(1)})
    )
    send("a b c", tenant="whale")
    send("d f", tenant="minnow")
    send("e", tenant="fish")
    web1 = fake_worker(slots=3)
    web1.fetch()
    web1.fetch(1, ack=web1.fetch(1).tag)  # Skips whale, which is at its limit.
    metrics = scrape(app)
    assert metrics["up",] == metrics["workers",] == metrics["consumers", "jobs"] == 1
    assert metrics["slots",] == 3
    assert metrics["jobs", "jobs", "running"] == 2
    assert metrics["slots_wanted", "jobs"] == 3
    tenants = {
        labels[2]: value for labels, value in metrics.items() if labels[0] == "tenant_backlog"
    }
    assert tenants == {"whale": 2, "(others)": 1}
    assert metrics["limit_running_jobs", "whale in all queues"] == 1
    assert metrics["limit_backlog", "whale in all queues"] == 2


def test_slots_wanted_is_capped_by_the_capacity_of_a_limit(app, send, store, fake_worker):
    store.set_queue_options("jobs", QueueOptions(tenant_header="fair_key"))
    web1 = fake_worker(slots=9)
    for number in range(6):
        send("a", tenant=f"customer-{number}")
        web1.acquire(web1.fetch(number), TaskLimit("api", LimitRule(2)))
    assert scrape(app)["slots_wanted", "jobs"] == 2
    store.set_default_limit(LimitId.for_task("api"), LimitRule(3))
    assert scrape(app)["slots_wanted", "jobs"] == 3


@pytest.mark.parametrize(("interval_ms", "wanted"), [(3_600_000, 2), (10, 9)], ids=["1/h", "100/s"])
def test_slots_wanted_is_capped_by_a_rate_limit(app, send, store, interval_ms, wanted):
    store.set_queue_options(
        "jobs", QueueOptions(queue_limit=LimitRule(interval_ms=interval_ms, burst=2))
    )
    send("a " * 9)
    assert scrape(app)["slots_wanted", "jobs"] == wanted


def test_slots_wanted_includes_capacity_held_by_a_dead_worker(app, send, store, fake_worker):
    store.set_queue_options("jobs", QueueOptions(queue_limit=LimitRule(1)))
    send("a b c")
    fake_worker(lease=0).fetch()
    metrics = scrape(app)
    assert (metrics["workers",], metrics["slots_wanted", "jobs"]) == (0, 1)


def test_only_the_up_metric_is_exported_without_redis(app, caplog):
    app.conf.broker_url = "redis://127.0.0.1:1/0"
    assert scrape(app) == {("up",): 0}
    assert "Cannot collect metrics: Redis is unreachable" in caplog.text


def select(metrics, name):
    """Return the values of a metric of the queue ``jobs`` by tenant."""
    return {labels[-1]: value for labels, value in metrics.items() if labels[0] == name}


def test_usage_is_exported_by_tenant_with_a_histogram_of_waits(app, send, make_worker, clock):
    worker = make_worker(slots=2, strategies_fair_share=True)
    assert scrape(app)["wait_seconds_count", "jobs"] == 0
    send("a", "jobs", "work", 1, tenant="whale")
    worker.run_for(clock, 5)
    send("b", "jobs", "fail", tenant="(others)")
    clock.advance(45)
    worker.drain()
    metrics = scrape(app, 20)
    names = "whale", "(others)\n", "(others)"
    for name, values in {
        "slot_seconds": (50, 0, 0),
        "starts": (1, 1, 0),
        "failures": (0, 1, 0),
    }.items():
        assert select(metrics, f"tenant_{name}_total") == dict(zip(names, values, strict=True))
    assert metrics["tenant_wait_p50_seconds", "jobs", "(others)\n"] == 45
    assert metrics["tenant_wait_p95_seconds", "jobs", "whale"] < 0.001
    buckets = [metrics["wait_seconds_bucket", bound, "jobs"] for bound in ("30.0", "60.0", "+Inf")]
    assert (buckets, metrics["wait_seconds_sum", "jobs"]) == ([1, 2, 2], 45)


def test_a_tenant_that_crowds_out_another_is_named(app, send, make_worker, clock):
    worker = make_worker(slots=4, strategies_fair_share=True)
    send("a b c d", "jobs", "work", 1, tenant="whale")
    worker.run_for(clock, 5)
    assert select(scrape(app), "tenant_crowding") == {}
    send("e", tenant="minnow")
    worker.run_for(clock, 5)
    assert select(scrape(app), "tenant_crowding") == {"whale": 1}


def test_the_keys_of_a_limit_are_summed_and_never_shown(app, send, fake_worker):
    send("a b c d")
    web1 = fake_worker()
    for slot, name in enumerate(["sync[SECRET]", "sync[SECRET]", "sync[acme][SECRET]]", "crm"]):
        rule = LimitRule(1, interval_ms=1000)
        web1.acquire(web1.fetch(slot), TaskLimit(name, rule, cost=1))
    metrics = scrape(app, 20)
    assert "SECRET" not in str(metrics)
    assert metrics["limit_running_jobs", "sync"] == 2
    assert metrics["limit_backlog", "sync"] == 1
    assert [labels for labels in metrics if "limit_cost_total" in labels] == [
        ("limit_cost_total", "crm")
    ]


def test_limits_with_the_same_name_are_one_series(app, send, store, fake_worker):
    store.set_queue_options("jobs", QueueOptions(queue_limit=LimitRule(5)))
    send("a b c d")
    web1 = fake_worker()
    for slot in range(2):
        web1.acquire(web1.fetch(slot), TaskLimit("jobs", LimitRule(1)))
    families = {each.name: each for each in MetricsCollector(app, 20).collect()}
    assert [each.value for each in families["celery_strategies_limit_backlog"].samples] == [3]
