"""Figures for Prometheus."""

from __future__ import annotations

import pytest
from prometheus_client import CollectorRegistry, generate_latest
from prometheus_client.parser import text_string_to_metric_families

from celery_strategies.admin.exporter import Exporter
from celery_strategies.broker.keys import Limit


def scrape(app, tenants: int = 1) -> dict[tuple[str, ...], float]:
    """Return all figures, by name and labels."""
    registry = CollectorRegistry()
    registry.register(Exporter(app, tenants))
    families = text_string_to_metric_families(generate_latest(registry).decode())
    return {
        (sample.name.removeprefix("celery_strategies_"), *sample.labels.values()): sample.value
        for family in families
        for sample in family.samples
    }


def test_figures_are_those_of_now_and_few_tenants_have_their_own(app, send, store, reader):
    store.set_queue("jobs", tenant="fair_key", limits={"whale": {"most": 1}})
    send("a b c", tenant="whale")
    send("d f", tenant="minnow")
    send("e", tenant="fish")
    web1 = reader(slots=3)
    web1.fetch()
    web1.fetch(1, done=web1.fetch(1).tag)  # No room for the whale: a minnow and a fish.
    figures = scrape(app)
    assert figures["up",] == figures["workers",] == figures["readers", "jobs"] == 1
    assert figures["slots",] == 3
    assert figures["jobs", "jobs", "running"] == 2
    assert figures["slots_wanted", "jobs"] == 3
    tenants = {
        labels[2]: value for labels, value in figures.items() if labels[0] == "tenant_jobs_waiting"
    }
    assert tenants == {"whale": 2, "(others)": 1}
    assert figures["limit_jobs", "whale in jobs", "running"] == 1
    assert figures["limit_jobs", "whale in jobs", "waiting"] == 2


def test_jobs_over_a_limit_want_no_more_slots_than_it_has_room_for(app, send, store, reader):
    store.set_queue("jobs", tenant="fair_key")
    web1 = reader(slots=9)
    for number in range(6):
        send("a", tenant=f"customer-{number}")
        web1.enter(web1.fetch(number), Limit("api", most=2), number)
    assert scrape(app)["slots_wanted", "jobs"] == 2
    store.set_limit(Limit("api", most=3))
    assert scrape(app)["slots_wanted", "jobs"] == 3


@pytest.mark.parametrize(("every", "wanted"), [(3_600_000, 2), (10, 9)], ids=["1/h", "100/s"])
def test_a_rate_wants_as_many_slots_as_it_can_keep_busy(app, send, store, every, wanted):
    store.set_queue("jobs", limits={"": {"every": every, "burst": 2}})
    send("a " * 9)
    assert scrape(app)["slots_wanted", "jobs"] == wanted


def test_a_limit_that_a_dead_worker_fills_wants_a_new_worker(app, send, store, reader):
    store.set_queue("jobs", limits={"": {"most": 1}})
    send("a b c")
    reader(stale_after=0).fetch()
    figures = scrape(app)
    assert (figures["workers",], figures["slots_wanted", "jobs"]) == (0, 1)


def test_without_redis_there_is_no_figure_but_that(app, caplog):
    app.conf.broker_url = "redis://127.0.0.1:1/0"
    assert scrape(app) == {("up",): 0}
    assert "The exporter has no metrics: Redis does not answer" in caplog.text
