"""The page shows who waits, who runs, and why."""

from __future__ import annotations

import random

from celery_strategies.admin.simulate import simulate
from celery_strategies.broker.keys import Queue
from celery_strategies.settings import STRATEGIES
from tests.support.waiting import wait_until


def test_now_shows_whose_jobs_fill_the_workers(page, send, start_worker):
    page.open()
    page.see("0 of 0 slots run a job. 0 jobs wait. .* No worker runs. Start one")
    start_worker("jobs", slots=4, pool="threads", strategies_fair_share=True)
    send("a", "jobs", "work", 600, tenant="minnow")
    send("b c d e f", "jobs", "work", 600, tenant="whale")
    page.see("4 of 4 slots run a job. 2 jobs wait.")
    page.see("A whale 3 B minnow 1")
    assert len(page.browser.find_elements("css selector", ".worker .mark0")) == 3


def test_news_take_the_focus_from_nobody(page, store, send):
    send("a")
    page.open()
    page.see("1 job waits")
    page.browser.execute_script("arguments[0].focus()", page.find("tr[id] button", "Limit"))
    store.set_queue("alerts", tenant="fair_key")  # It comes above the other one.
    send("b")
    page.see("2 jobs wait.* alerts")
    assert page.browser.switch_to.active_element.text == "Limit"


def test_tenants_show_their_share_and_how_long_they_wait(page, send, start_worker):
    start_worker("jobs", slots=4, pool="threads", strategies_fair_share=True)
    send("a b c d e f", "jobs", "work", 600, tenant="whale")
    page.open("tenants")
    page.see("Whose jobs are in jobs .* whale jobs 2 4 4 1 Pause")
    page.click("whale", "whale")
    page.see("whale in jobs .*2 jobs waiting, 4 running. Its share is 4. Weight 1.")


def test_a_job_shows_what_it_passed_and_what_holds_it(page, app, store, send, start_worker, log):
    start_worker("jobs")
    store.pause("jobs", "", 9_999_999_999_999)
    result = app.tasks["work"].apply_async(("a",), queue="jobs")
    page.open("job")
    page.find("#find input").send_keys(f" {result.id}\n")
    page.see("work waits with priority 0")
    assert page.find(".open").text == "✓\nworkers"
    assert page.find(".closed").text.splitlines()[:3] == [
        "✕",
        "pause",
        "jobs is paused until somebody resumes it",
    ]
    store.pause("jobs", "", None)
    log.wait(1)
    page.see("It is nowhere")


def test_names_are_shown_as_they_are_and_never_run(page, store, send, start_worker):
    evil = "<script>hacked=1</script><img src=x onerror=hacked=1>"
    store.set_queue(evil, tenant="fair_key")
    send("a b", evil, "work", 600, tenant=evil)
    start_worker(evil, strategies_fair_share=True)
    for view in ("now", "tenants"):
        page.open(view)
        page.see("<script>hacked=1</script><img src=x")
        assert page.browser.execute_script("return typeof hacked") == "undefined"


def test_anybody_is_found_among_ten_thousand_tenants(page, store, send, redis):
    store.set_queue("jobs", tenant="fair_key")
    send("a", tenant="tenant0")
    message = redis.client.rpop("jobs")
    messages = [message.replace("tenant0", f"tenant{number}") for number in range(10_000)]
    redis.client.lpush("jobs", *messages)
    wait_until(lambda: store.assign("test", Queue("jobs")) == 0, "each has its tenant", interval=0)
    page.open("tenants")
    page.see("and 9,950 more")
    page.find("input[type=search]").send_keys("tenant7777")
    page.see("tenant7777 jobs 1 0")


def test_redis_may_go_away_and_come_back(start_redis, app, start_site, read):
    redis = start_redis()
    app.conf.broker_url = redis.url
    page = read(start_site().address)
    page.open()
    page.see("0 jobs wait")
    redis.stop()
    page.see("Redis does not answer: .* What you see is from")
    redis.start()
    redis.client.lpush("jobs", "{}")
    page.see("^(?!.*Redis does not answer).* 1 job waits")


def test_the_simulator_has_the_rules_of_the_workers(page):
    page.open("simulator")
    page.click("Take a job")
    page.see("alerts: first in the list")
    assert page.browser.execute_script("return Object.keys(STRATEGIES)") == list(STRATEGIES)
    chance = random.Random(1)
    for strategy in STRATEGIES:
        for _ in range(20):
            backlog = {name: chance.randrange(5) for name in "abc"}
            shown = page.browser.execute_script("return simulate(...arguments)", strategy, backlog)
            assert [(one["queue"], one["why"], one["waiting"]) for one in shown] == [
                (one.queue, one.why, one.waiting) for one in simulate(strategy, backlog)
            ]
