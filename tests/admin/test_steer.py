"""Pauses, weights, limits, purges and roll-back hold from the next fetch on."""

from __future__ import annotations

import json

import pytest

from celery_strategies.broker.keys import Limit
from tests.support.waiting import wait_until


def names(redis, queue: str = "jobs") -> list[str]:
    """Return the first arguments of the jobs in Kombu's list, the next one first."""
    messages = [json.loads(raw) for raw in redis.client.lrange(queue, 0, -1)[::-1]]
    return [message["headers"]["argsrepr"][2] for message in messages]


def test_a_paused_queue_runs_nothing_until_it_is_resumed(command, send, start_worker, log):
    command("pause jobs")
    start_worker("jobs,alerts")
    send("a b")
    send("c", "alerts")
    assert log.wait(1) == ["c"]
    command("resume jobs")
    assert log.wait(3) == ["c", "a", "b"]


def test_a_pause_ends_by_itself(command, send, start_worker, log, store):
    store.set_queue("jobs", tenant="fair_key")
    start_worker("jobs", strategies_fair_share=True)
    command("pause jobs acme --for 3s")
    send("a", tenant="acme")
    send("b", tenant="zed")
    assert log.wait(2) == ["b", "a"]


def test_a_limit_can_change_while_jobs_wait(command, send, store, reader):
    store.set_queue("jobs", tenant="fair_key", limits={"*": {"most": 1}})
    send("a b c", tenant="acme")
    web1 = reader()
    assert web1.fetch(0)
    assert not web1.fetch(1)
    command("limit jobs acme --to 2")
    assert web1.fetch(1)
    assert not web1.fetch(2)
    command("limit jobs acme --reset")
    assert not web1.fetch(0, done=web1.fetch(0).tag)


def test_purge_deletes_what_waits_and_asks_first(command, send, store, reader):
    send("a b c d")
    web1 = reader()
    running, delayed = web1.fetch(0), web1.fetch(1)
    store.move("web1", 1, delayed.tag, "delayed", 60_000)
    assert "Delete 3 jobs in jobs? There is no way back." in command("purge jobs", exit_code=1)
    assert command("purge jobs -f") == "3 jobs deleted\n"
    assert store.reservations("web1")[0]["tag"] == running.tag
    assert command("purge jobs -f") == "0 jobs deleted\n"


def test_purge_of_a_tenant_leaves_all_others(command, send, store, reader):
    store.set_queue("jobs", tenant="fair_key")
    send("a b c", tenant="acme")
    web1 = reader()
    web1.enter(web1.fetch(0), Limit("crm", most=0))
    store.move("web1", 0, web1.fetch(0).tag, "delayed", 60_000)
    send("d", tenant="acme")
    send("e", tenant="zed")
    assert command("purge jobs acme -f") == "4 jobs deleted\n"
    assert json.loads(command("status --json"))["queues"]["jobs"]["waiting"] == 1
    assert b'"zed"' in web1.fetch(0).message


def test_rollback_gives_all_jobs_to_stock_workers_but_not_beside_our_own(
    command, send, store, redis, reader
):
    store.set_queue("jobs", tenant="fair_key", limits={"acme": {"most": 1}})
    send("a b", tenant="acme")
    send("c", tenant="zed")
    web1 = reader("web1")
    assert web1.fetch()
    said = command("rollback jobs", exit_code=1)
    assert said.startswith("Error: web1 reads jobs: stop it first")
    web1.listener.close()  # It died.
    wait_until(lambda: "dead" in command("status").splitlines()[-1], "its last beat is long ago")
    command("rollback jobs")
    assert sorted(names(redis)) == ["a", "b", "c"]
    assert names(redis)[0] == "a"


@pytest.mark.parametrize(
    ("line", "said"),
    [
        ("pause jbos", "Error: there is no queue jbos; did you mean jobs?\n"),
        ("tenants jbos", "Error: there is no queue jbos; did you mean jobs?\n"),
        ("dead-letters jobs x --retry", "Error: jobs has no dead letter x\n"),
        (
            "pause jobs acme",
            "Error: jobs has no tenants: set strategies_fair_share, and restart the workers that read it\n",
        ),
        ("limit --name wrk --to 3", "Error: no task has a limit wrk; did you mean work?\n"),
        ("limit --name crm[acme] --to 3", "Error: no task has a limit crm[acme]; there are work\n"),
        ("limit jobs --to 0", "Error: limit: to = 0: must be an integer of at least 1\n"),
    ],
)
def test_a_wrong_name_is_refused(app, command, line, said):
    app.conf.strategies_limits = {"tasks": {"work": {"to": 1}}}
    assert command(line, exit_code=1) == said


@pytest.mark.parametrize(
    ("line", "said"),
    [
        ("puase jobs", "there is no command puase; did you mean pause?"),
        ("pause jobs --for 10", "must be a time such as 30s, 10m, 2h or 1d"),
        ("pause jobs ''", "must not be empty"),
        ("weight jobs acme 0", "To stop a tenant, use `pause`"),
        ("weight jobs acme", "name a weight, or --reset"),
        ("limit jobs acme --to many", "'many' is not a valid integer"),
        ("limit jobs acme", "say what the limit is, with --to or --rate, or --reset it"),
        ("limit --to 5", "name a queue, or a limit of tasks with --name"),
    ],
)
def test_a_wrong_argument_is_refused(command, line, said):
    assert said in command(line, exit_code=2)


def test_a_tenant_that_may_be_mistyped_gets_a_note(command, send, store, reader):
    store.set_queue("jobs", tenant="fair_key")
    send("a b", tenant="acme")
    reader().fetch()
    said = command("pause jobs acne")
    assert said.splitlines() == [
        "Note: acne has no jobs in jobs now; did you mean acme?",
        "acne is paused until somebody resumes it",
    ]


def test_dead_letters_can_be_retried_and_discarded(command, send, store, reader, redis):
    send("a b c")
    web1 = reader()
    for slot in range(3):
        store.move("web1", slot, web1.fetch(slot).tag, "dead", "nobody knows it")
    listed = json.loads(command("dead-letters --json"))
    assert [(job["task"], job["reason"]) for job in listed] == [("work", "nobody knows it")] * 3

    assert command(f"dead-letters jobs {listed[1]['task_id']} --retry") == "1 job queued again\n"
    assert names(redis) == ["b"]
    assert "Delete 2 jobs?" in command("dead-letters jobs --discard", exit_code=1)
    assert command(f"dead-letters jobs {listed[0]['entry']} --discard -f") == "1 job deleted\n"
    assert [job["task_id"] for job in json.loads(command("dead-letters jobs --json"))] == [
        listed[2]["task_id"]
    ]
