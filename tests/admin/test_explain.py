"""Where a job is, and what it waits for, in the order in which a fetch decides."""

from __future__ import annotations

import json
import random

import pytest

from celery_strategies.admin.explain import explain
from celery_strategies.admin.find import find
from celery_strategies.admin.system import FOREVER, look
from celery_strategies.broker.keys import Limit, Queue
from celery_strategies.settings import STRATEGIES
from tests.support.waiting import wait_until


@pytest.fixture
def publish(app):
    """Publish a job and return its id."""

    def publish(name: str, tenant: str | None = None, queue: str = "jobs", **options) -> str:
        headers = {"fair_key": tenant} if tenant else None
        return app.tasks["work"].apply_async((name,), queue=queue, headers=headers, **options).id

    return publish


@pytest.fixture
def reasons(command):
    """Return what a job waits for, by the decision."""

    def reasons(job: str) -> dict[str, str]:
        found = json.loads(command(f"explain {job} --json"))["reasons"]
        return {reason["decision"]: reason["text"] for reason in found}

    return reasons


def test_a_job_is_found_wherever_it_is(command, publish, store, reader, redis):
    jobs = [publish(name) for name in ("running", "late", "broken", "next")]
    web1 = reader()
    _, late, broken = (web1.fetch(slot) for slot in range(3))
    store.move("web1", 1, late.tag, "delayed", 600_000)
    store.move("web1", 2, broken.tag, "dead", "nobody knows it")
    said = [command(f"explain {job}") for job in jobs]
    assert said[0].startswith("work in jobs runs on web1 for 0.")
    assert said[1] == "work in jobs is due in 10 min\n"
    assert said[2] == "work in jobs is a dead letter: nobody knows it\n"
    assert said[3].splitlines() == [
        "work in jobs waits with priority 0",
        "  slots: it is next: the first free slot runs it",
    ]

    redis.client.hset(
        "unacked", "5c7f2a3e-uuid", json.dumps([json.loads(redis.client.rpop("jobs")), "", "jobs"])
    )
    assert "is with a stock worker" in command(f"explain {jobs[3]}")
    assert "and is due in 10 min" in command(f"explain {publish('later', countdown=600)}")


def test_a_job_in_a_long_list_is_found_with_its_place(reasons, publish, redis):
    job = publish("mine")
    message = redis.client.rpop("jobs")
    for before in (0, 700, 2_499):
        redis.client.delete("jobs")
        redis.client.lpush("jobs", *["{}"] * before, message, *["{}"] * (2_499 - before))
        expected = f"it is behind {before:,} job{'s' * (before > 1)}" if before else None
        assert reasons(job).get("oldest") == expected


def test_jobs_of_task_protocol_1_are_found(command, publish, app):
    app.conf.task_protocol = 1
    assert "waits" in command(f"explain {publish('old')}")


def test_each_decision_names_what_blocks_the_job(reasons, publish, store, reader, command):
    assert reasons(publish("a")) == {
        "workers": "no worker with -P strategies reads jobs: start one with -Q jobs"
    }

    web1 = reader("web1", "alerts jobs", slots=1, consumer_priority=10)
    reader("web2", consumer_priority=1)
    running = web1.fetch()
    publish("urgent", queue="alerts")
    publish("b")
    command("pause jobs")
    found = reasons(publish("c", priority=6))
    assert list(found.items()) == [
        ("pause", "jobs is paused until somebody resumes it"),
        ("consumer priority", "web2 (1) stands by while web1 (10) reads"),
        ("strategy", "web1 (priority) takes from alerts (1 waiting) first"),
        ("priority", "jobs has 1 more urgent job"),
        ("slots", "all slots of web1 are busy"),
    ]

    command("resume jobs")
    store.set_queue("jobs", single=True)
    name = running.tag and "jobs runs one job at a time: work "
    assert reasons(publish("d"))["single active consumer"].startswith(name)


def test_the_single_active_consumer_is_named_also_between_its_jobs(reasons, publish, store, reader):
    store.set_queue("jobs", single=True)
    publish("a")
    web1 = reader("web1")
    web1.fetch(done=web1.fetch().tag)
    job = publish("b")
    assert reader("web2").fetch() is None
    assert reasons(job) == {
        "single active consumer": "only web1 may fetch from jobs, until it is idle for 2 s"
    }


@pytest.mark.parametrize(
    ("strategy", "first"), [("max_len", "long (3 waiting)"), ("min_len", "short (1 waiting)")]
)
def test_queues_that_a_strategy_prefers_are_named(reasons, publish, reader, strategy, first):
    for queue in ("long", "long", "long", "short", "jobs"):
        publish("a", queue=queue)
    job = publish("b")
    web1 = reader("web1", "long jobs short", strategy=strategy)
    assert reasons(job)["strategy"] == f"web1 ({strategy}) takes from {first} first"
    assert web1.fetch().queue == first.split()[0]


def test_other_tenants_before_it_are_named(reasons, publish, store, reader, command):
    store.set_queue("jobs", tenant="fair_key")
    publish("a", "whale")
    last = [publish(name, "whale") for name in "bc"][-1]
    minnow = publish("d", "minnow")
    web1 = reader()
    web1.fetch()
    assert reasons(last) == {
        "fair share": "minnow before whale",
        "oldest": "it is behind 1 job of whale",
    }
    assert reasons(minnow) == {"slots": "it is next: the first free slot runs it"}
    command("pause jobs minnow")
    assert reasons(minnow) == {"pause": "minnow in jobs is paused until somebody resumes it"}


def test_who_has_the_places_of_a_limit_is_named(reasons, publish, store, reader):
    store.set_queue("jobs", tenant="fair_key", limits={"acme": {"most": 1}})
    jobs = [publish(name, "acme") for name in "ab"]
    sync = [publish(name, "zed") for name in "cd"]
    web1 = reader(slots=4)
    assert web1.fetch(0)
    assert web1.enter(web1.fetch(1), Limit("crm", most=1), slot=1)
    assert not web1.enter(web1.fetch(2), Limit("crm", most=1), slot=2)
    assert reasons(jobs[1])["limits"].startswith(
        f"acme in jobs allows 1 at once: work {jobs[0]} on web1 for"
    )
    assert reasons(sync[1])["limits"].startswith(
        f"crm allows 1 at once: work {sync[0]} on web1 for"
    )


@pytest.mark.parametrize("strategy", STRATEGIES)
@pytest.mark.parametrize("seed", range(24))
def test_a_fetch_takes_the_job_that_is_explained_to_be_next(
    app, publish, store, reader, seed, strategy
):
    """Whatever the strategy, with random queues, tenants, weights, caps, pauses, limits and priorities."""
    chance = random.Random(seed)
    limits = [Limit("crm", most=1), Limit("mail", most=2)]
    kinds = [
        {"tenant": "fair_key", "limits": {"*": {"most": 1}}},
        {"tenant": "fair_key"},
        {"single": True},
        {},
    ]
    for queue in "abc":
        store.set_queue(queue, **chance.choice(kinds))
        tenant = chance.choice("xyz")
        chance.choice(
            [
                lambda queue=queue, tenant=tenant: store.set_limit(
                    Limit(tenant, 2), queue, "people"
                ),
                lambda queue=queue, tenant=tenant: store.set_weight(queue, tenant, 0.5),
                lambda queue=queue, tenant=tenant: store.pause(queue, tenant, FOREVER),
                lambda queue=queue: store.set_limit(Limit("", 3), queue, "people"),
            ]
        )()
    web1 = reader("web1", "a b c", strategy=strategy, slots=20)
    jobs, running = set(), {}
    for slot in range(20):
        if slot < 14:
            where = {"queue": chance.choice("abc"), "priority": chance.choice([0, 3])}
            jobs.add(publish("a", chance.choice("xyz"), **where))
        elif running:
            ended = chance.choice(sorted(running))
            store.move("web1", ended, running.pop(ended), "done")
        for queue in "abc":
            store.assign("web1", Queue(queue))
        system = look(app, store)
        said = {job: explain(store, system, find(store, system, job)) for job in jobs}
        following = {
            job for job, reasons in said.items() if [one.decision for one in reasons] == ["slots"]
        }

        reservation = web1.fetch(slot)
        fetched = {json.loads(reservation.message)["headers"]["id"]} if reservation else set()
        # If queues take turns, each has one that is next.
        assert fetched <= following if strategy == "round_robin" else fetched == following
        assert bool(fetched) == bool(following)
        if reservation and (
            chance.random() < 0.5 or web1.enter(reservation, chance.choice(limits), slot)
        ):
            running[slot] = reservation.tag
            jobs -= fetched


def test_a_job_of_a_dead_worker_is_said_to_come_back_or_to_be_lost(command, publish, store, reader):
    jobs = [publish(name) for name in "ab"]
    web1 = reader("web1")
    reservations = [web1.fetch(slot) for slot in range(2)]
    store.acknowledge_early(reservations[0].tag)
    web1.listener.close()
    wait_until(lambda: "which is dead" in command(f"explain {jobs[0]}"), "it has not beaten lately")
    lost, back = (command(f"explain {job}") for job in jobs)
    assert lost.startswith("work in jobs was running on web1, which is dead. It was acknowledged")
    assert back.endswith("lives returns it to its queue in 10 s\n")


def test_that_a_job_is_gone_is_said_in_one_line(command):
    said = command("explain no-such-id", exit_code=1)
    assert said.startswith("Error: no job no-such-id waits or runs: it has ended")
    assert said.count("\n") == 1
