"""The dashboard's views, in a real browser."""

from __future__ import annotations

import random

from celery_strategies.admin.simulate import simulate_strategy
from celery_strategies.broker.models import QueueOptions, QueueSpec, WorkerInfo
from celery_strategies.settings import STRATEGIES
from tests.support.waiting import wait_until


def test_the_overview_shows_slot_usage_by_tenant(page, send, start_worker):
    page.open()
    page.wait_for_text("0 of 0 slots busy. 0 jobs waiting. .* No worker is running. Start one")
    start_worker("jobs", slots=4, pool="threads", strategies_fair_share=True)
    send("a", "jobs", "work", 600, tenant="minnow")
    send("b c d e f", "jobs", "work", 600, tenant="whale")
    page.wait_for_text("4 of 4 slots busy. 2 jobs waiting.")
    page.wait_for_text("A whale 3 B minnow 1")
    assert len(page.browser.find_elements("css selector", ".worker .color0")) == 3


def test_a_refresh_preserves_the_focus(page, store, send):
    send("a")
    page.open()
    page.wait_for_text("1 job waiting")
    page.browser.execute_script("arguments[0].focus()", page.find("tr[id] button", "Limit"))
    store.set_queue_options(
        "alerts", QueueOptions(tenant_header="fair_key")
    )  # Inserts a row above the focused one.
    for name in ("web1", "web2"):  # Inserts elements above the table.
        store.heartbeat(name, WorkerInfo(name))
    send("b")
    page.wait_for_text("2 jobs waiting.* web2 .* alerts")
    assert page.browser.switch_to.active_element.text == "Limit"


def test_the_tenant_view_shows_counts_and_fair_share(page, send, start_worker):
    start_worker("jobs", slots=4, pool="threads", strategies_fair_share=True)
    send("a b c d e f", "jobs", "work", 600, tenant="whale")
    page.open("tenants")
    page.wait_for_text("Tenants of jobs .* whale jobs 2 0 0 4 4 1 Pause")
    page.click("whale", "whale")
    page.wait_for_text("whale in jobs .*2 jobs waiting, 4 running. Fair share 4. Weight 1.")


def test_the_job_view_shows_passed_and_blocking_steps(page, app, store, send, start_worker, log):
    start_worker("jobs")
    store.pause("jobs", None, 9_999_999_999_999)
    result = app.tasks["work"].apply_async(("a",), queue="jobs")
    page.open("job")
    page.find("#job-search input").send_keys(f" {result.id}\n")
    page.wait_for_text(r"work is paused \(priority 0\)")
    assert page.find(".passed").text == "✓\nworkers"
    assert page.find(".blocked").text.splitlines()[:3] == [
        "✕",
        "pause",
        "jobs is paused indefinitely",
    ]
    store.resume("jobs")
    log.wait(1)
    page.wait_for_text("Job not found")


def test_names_cannot_inject_html(page, store, send, start_worker):
    evil = "<script>hacked=1</script><img src=x onerror=hacked=1>"
    store.set_queue_options(evil, QueueOptions(tenant_header="fair_key"))
    send("a b", evil, "work", 600, tenant=evil)
    start_worker(evil, strategies_fair_share=True)
    for view in ("overview", "tenants"):
        page.open(view)
        page.wait_for_text("<script>hacked=1</script><img src=x")
        assert page.browser.execute_script("return typeof hacked") == "undefined"


def test_search_finds_one_of_ten_thousand_tenants(open_page, start_dashboard, store, send, redis):
    store.set_queue_options("jobs", QueueOptions(tenant_header="fair_key"))
    send("a", tenant="tenant0")
    message = redis.client.rpop("jobs")
    messages = [message.replace("tenant0", f"tenant{number}") for number in range(10_000)]
    redis.client.lpush("jobs", *messages)
    wait_until(
        lambda: store.classify("test", QueueSpec("jobs")) == 0,
        "all jobs are classified",
        interval=0,
    )
    # A new server: the shared one backs off after each expensive snapshot of the half-classified queue.
    page = open_page(start_dashboard().address)
    page.open("tenants")
    page.wait_for_text("and 9,950 more")
    page.find("input[type=search]").send_keys("tenant7777")
    page.wait_for_text("tenant7777 jobs 1 0")


def test_the_dashboard_recovers_from_a_redis_outage(start_redis, app, start_dashboard, open_page):
    redis = start_redis()
    app.conf.broker_url = redis.url
    page = open_page(start_dashboard().address)
    page.open()
    page.wait_for_text("0 jobs waiting")
    redis.stop()
    page.wait_for_text("Redis is unreachable: .* Last updated at")
    redis.start()
    redis.client.lpush("jobs", "{}")
    page.wait_for_text("^(?!.*Redis is unreachable).* 1 job waiting")


def test_the_javascript_simulator_matches_the_python_one(page):
    page.open("simulator")
    page.click("Fetch a job")
    page.wait_for_text("alerts: first in the list")
    assert page.browser.execute_script("return Object.keys(STRATEGIES)") == list(STRATEGIES)
    rng = random.Random(1)
    for strategy in STRATEGIES:
        for _ in range(20):
            backlog = {name: rng.randrange(5) for name in "abc"}
            shown = page.browser.execute_script("return simulate(...arguments)", strategy, backlog)
            assert [(fetch["queue"], fetch["reason"], fetch["lengths"]) for fetch in shown] == [
                (fetch.queue, fetch.reason, fetch.lengths)
                for fetch in simulate_strategy(strategy, backlog)
            ]
