"""A starting worker says how it is set up, and logs what ``doctor`` finds."""

from __future__ import annotations

import json
import re

import pytest

from tests.support.waiting import wait_until


def test_the_banner_names_the_strategy_and_the_state_of_fair_share(start_worker):
    log = start_worker(strategies_strategy="max_len").log()
    assert re.search(r"strategy: +max_len\s+.> fair share: OFF", log)


@pytest.mark.parametrize(("pool", "prefix"), [("prefork", ""), ("gevent", "shop:")])
def test_stock_workers_are_named_until_they_are_switched(app, start_worker, command, pool, prefix):
    app.conf.broker_transport_options = {"global_keyprefix": prefix}
    start_worker("other", "-n", "elsewhere@test", stock=True, pool="solo")
    stock = start_worker("jobs", "-n", "old@test", stock=True, pool="solo")
    app.conf.strategies_fair_share = True
    first = start_worker(strategies_fair_share=True, pool="threads")
    assert "fair share: ON" in first.log()
    second = start_worker(strategies_fair_share=True, pool=pool)
    [finding] = json.loads(command("doctor --json"))
    assert finding["message"].startswith("jobs also has stock workers: old@test. They get each new")
    wait_until(lambda: "{message}. Hint: {hint}".format(**finding) in second.log())
    stock.close()
    start_worker("jobs", "-n", "old@test", strategies_fair_share=True, pool="solo")
    assert command("doctor") == "No problems found.\n"


def test_a_worker_that_stops_while_it_asks_for_stock_workers_leaves_no_reply_queue(
    redis, start_worker
):
    project = "tests.worker.checks.slow_poll_project"
    worker = start_worker(strategies_fair_share=True, pool="threads", project=project, wait=False)
    wait_until(lambda: redis.client.keys("*reply.celery.pidbox"), "the worker asks", 60)
    assert worker.end() == 0
    assert redis.client.keys("*reply.celery.pidbox") == []
