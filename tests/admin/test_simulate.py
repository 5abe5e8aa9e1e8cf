"""What the four strategies do with two alerts, one report and three emails."""

from __future__ import annotations

import pytest

from celery_strategies.broker.keys import Queue
from celery_strategies.settings import STRATEGIES

ORDERS = {
    "priority": "alerts alerts reports emails emails emails",
    "round_robin": "alerts reports emails alerts emails emails",
    "max_len": "emails alerts emails alerts reports emails",
    "min_len": "reports alerts alerts emails emails emails",
}


@pytest.mark.parametrize("strategy", STRATEGIES)
def test_simulation_takes_what_a_worker_takes(command, send, reader, store, strategy):
    order = ORDERS[strategy]
    printed = command(f"simulate --strategy {strategy} alerts=2 reports=1 emails=3")
    assert [line.split()[4] for line in printed.splitlines()[1:]] == order.split()

    for queue, jobs in {"alerts": "a b", "reports": "c", "emails": "d e f"}.items():
        send(jobs, queue)
    reader("web1", "alerts reports emails")
    queues, done, taken = [Queue("alerts"), Queue("reports"), Queue("emails")], "", []
    while reservation := store.fetch("web1", 0, done, strategy, queues):
        done = reservation.tag
        taken.append(reservation.queue)
    assert taken == order.split()


def test_ranks_and_strategy_are_those_of_the_settings(command, app):
    app.conf.strategies_ranks = {"emails": 1}
    assert "1       3       2  emails" in command("simulate alerts=2 emails=3")


def test_a_backlog_that_makes_no_sense_is_refused(command):
    said = command("simulate alerts", exit_code=1)
    assert said == "Error: alerts: must be QUEUE=JOBS, as in alerts=2\n"
