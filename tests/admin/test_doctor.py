"""The doctor finds what really goes wrong, and a repair mends what deleted keys have broken."""

from __future__ import annotations

import json

import pytest


@pytest.fixture
def doctor(command):
    """Return what is wrong, by check."""

    def examine(exit_code: int = 1) -> dict[str, str]:
        found = json.loads(command("doctor --json", exit_code))
        return {finding["check"]: finding["text"] for finding in found}

    return examine


def test_the_trial_of_the_doctor_leaves_nothing(command, redis):
    before = set(redis.client.keys())
    assert command("doctor") == "Nothing is wrong.\n"
    assert set(redis.client.keys()) == before


def test_a_wrong_setting_is_named(doctor, app):
    app.conf.strategies_strategy = "fastest"
    assert doctor()["settings"].startswith("strategies_strategy = 'fastest': must be one of")


def test_jobs_that_nobody_reads_are_found(doctor, send, start_worker):
    start_worker("stock", stock=True)
    send("a", "stock")
    send("a", "mistyped")
    assert doctor() == {"readers": "no worker reads mistyped"}


def test_priorities_that_workers_do_not_read_are_found(doctor, send, reader, redis):
    send("a", priority=2)
    redis.client.rename("jobs", "jobs\x06\x162")  # by a producer with more levels
    reader()
    assert doctor() == {"priorities": "jobs has 1 job with priority 2, which no worker reads"}


def test_workers_with_other_settings_and_dead_letters_are_found(doctor, send, reader, store, app):
    app.conf.strategies_fair_share = True
    send("a")
    store.move("web1", 0, reader().fetch().tag, "dead", "nobody knows it")
    assert doctor(exit_code=0) == {
        "fair share": "workers serve jobs without fair share, which is set here",
        "dead letters": "jobs has 1",
    }


def test_workers_with_other_limits_are_found(doctor, start_worker, app):
    tenants = {"*": {"rate": "100/m"}}
    app.conf.strategies_limits = {"queues": {"jobs": {"rate": "7/s"}}, "tenants": tenants}
    start_worker()
    assert doctor(exit_code=0) == {}
    start_worker(strategies_limits={"queues": {"jobs": {"rate": "3/s"}}})
    assert doctor(exit_code=0) == {
        "limits": "workers serve jobs with other strategies_limits than are set here"
    }


def test_jobs_without_a_tenant_are_found(doctor, send, reader, store):
    store.set_queue("jobs", tenant="fair_key")
    send("a b c")
    reader().fetch()
    assert doctor(exit_code=0) == {"fair share": "jobs has 2 jobs with no tenant"}


def test_jobs_are_found_again_after_keys_were_deleted(doctor, command, send, reader, store, redis):
    store.set_queue("jobs", tenant="fair_key")
    send("a b c", tenant="acme")
    web1 = reader()
    done = web1.fetch().tag
    for key in ("strategies:queues", "strategies:{jobs}:keys:0", "strategies:{jobs}:state"):
        redis.client.delete(key)
    assert web1.fetch(done=done) is None
    broken = "jobs: no worker finds the jobs of 1 tenant"
    assert doctor()["keys"] == broken
    assert command("repair").splitlines() == [
        f"mended: {broken}",
        "mended: jobs: 2 jobs were not counted",
    ]
    assert doctor(exit_code=0) == {}
    first = web1.fetch()
    assert first
    assert web1.fetch(done=first.tag)


def test_what_a_forgotten_worker_held_is_returned(command, send, start_worker, reader, redis, log):
    send("a")
    reader("web1").fetch()
    redis.client.delete("strategies:workers")
    start_worker("jobs")
    assert command("repair") == "mended: 1 workers are forgotten, with what they held\n"
    assert log.wait(1) == ["a"]


def test_an_eviction_policy_that_drops_queues_is_an_error(doctor, redis):
    redis.client.config_set("maxmemory-policy", "allkeys-lru")
    redis.client.config_set("maxmemory", "1gb")
    try:
        assert doctor() == {"memory": "maxmemory-policy is allkeys-lru: a full Redis drops queues"}
    finally:
        redis.client.config_set("maxmemory", "0")
        redis.client.config_set("maxmemory-policy", "noeviction")


def test_missing_rights_are_found_by_a_trial(doctor, redis, app):
    rights = {"keys": ["*"], "channels": ["*"], "commands": ["+@all", "-lmove"]}
    redis.client.acl_setuser("weak", enabled=True, passwords=["+pw"], **rights)
    app.conf.broker_url = redis.url.replace("//", "//weak:pw@")
    assert doctor()["rights"].startswith("a worker could not work")
    redis.client.acl_deluser("weak")


def test_a_full_redis_is_named(doctor, app, start_redis):
    app.conf.broker_url = start_redis("--maxmemory", "1").url
    assert doctor() == {"memory": "Redis is full, and refuses new jobs"}


def test_a_forgotten_rollback_is_found(doctor, send, log, start_worker, command):
    send("later", countdown=3600)
    send("now")
    ours = start_worker()
    log.wait(1)
    ours.end()
    start_worker(stock=True, pool="solo")
    send("stock")
    log.wait(2)
    assert doctor() == {"readers": "only stock workers read jobs, and they cannot see 1 job"}
    command("rollback jobs")
    assert doctor(exit_code=0) == {}
