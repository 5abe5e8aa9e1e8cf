"""Commands, metrics and the dashboard cover all partitions."""

from __future__ import annotations

import json
import re
import signal
from itertools import count

import pytest
from celery import chord
from prometheus_client import CollectorRegistry

from celery_strategies import StrategiesError
from celery_strategies.admin import Jobs, JobSelector, collect_snapshot, connect
from celery_strategies.admin.exporter import MetricsCollector
from celery_strategies.broker.connection import ConnectionLost
from celery_strategies.broker.models import QueueSpec, WorkerInfo
from celery_strategies.broker.store import Store
from celery_strategies.web import create_app
from tests.broker.fleet import FAIR
from tests.cluster.project import add_tasks
from tests.support.waiting import wait_until


@pytest.fixture
def store(cluster, app):
    """Return a function that connects to a partition with the app's current mapping."""
    stores = []

    def open_partition(name):
        stores.append(connect(app))
        return stores[-1].__enter__().for_partition(name)

    yield open_partition
    for each in stores:
        each.__exit__(None, None, None)


def register(store, name, queue="jobs"):
    """Register a worker with fair share, and classify its queue."""
    store.heartbeat(
        name,
        WorkerInfo(name, queues=(queue,), slots=2, ready=True, stale_after=600),
        options=[FAIR],
    )
    store.classify(name, QueueSpec(queue))


def get_metric(app, name, **labels):
    registry = CollectorRegistry()
    registry.register(MetricsCollector(app, 10))
    return registry.get_sample_value(f"celery_strategies_{name}", labels)


def get_page(app, tmp_path, path):
    dashboard = create_app(
        app, authenticator=lambda _: "ann", history_path=str(tmp_path / "history.db")
    )
    try:
        response = dashboard.test_client().get(path)
        assert response.status_code == 200, response.text
        return " ".join(re.sub("<[^>]*>", " ", response.text).split())
    finally:
        dashboard.extensions["sampler"].stop()


def get_findings(command, exit_code=1):
    findings = json.loads(command("doctor --json", exit_code))
    return {
        each["message"]: each["hint"]
        for each in findings
        if each["check"] in ("partitions", "keys")
    }


def list_jobs(app, **conditions):
    with connect(app) as store:
        return Jobs(app, store).list(JobSelector(**conditions), limit=None).jobs


def test_figures_are_totals_and_each_partition_has_its_own(
    app, map_queues, store, send, command, tmp_path
):
    map_queues(jobs=["a", "b"], reports="c")
    send(" ".join("x" * 40), tenant="acme")
    send("r", "reports", task_id="report")
    for name in "ab":
        register(store(name), f"worker@{name}")
        assert store(name).fetch(f"worker@{name}", 0, [QueueSpec("jobs")])

    status = json.loads(command("status --json"))
    assert (status["queues"]["jobs"]["waiting"], status["queues"]["jobs"]["running"]) == (38, 2)
    waiting = [status["partitions"][name]["queues"]["jobs"]["waiting"] for name in "ab"]
    assert sum(waiting) == 38
    assert status["partitions"]["b"]["workers"] == ["worker@b"]
    assert re.search(r"\nc +127.0.0.1:\d+ +1 +0 +0 +reports", command("status"))
    assert re.search(r"acme +38 +0 +0 +2", command("tenants jobs"))
    assert "alive" in command("alive worker@b")
    assert "(partition c) is waiting" in command("explain report")
    assert len(list_jobs(app)) == 41

    assert get_metric(app, "jobs", queue="jobs", state="waiting") == 38
    assert get_metric(app, "partition_backlog", partition="a", queue="jobs") == waiting[0]
    assert get_metric(app, "partition_slots_wanted", partition="b", queue="jobs") == waiting[1] + 1
    assert get_metric(app, "partition_workers", partition="c") == 0

    assert re.search(
        rf"Partitions .* a 127.0.0.1:\d+ jobs {waiting[0]} ", get_page(app, tmp_path, "/queues")
    )
    assert "reports" not in get_page(app, tmp_path, "/queue?name=jobs")
    assert "in partition b" in get_page(app, tmp_path, "/workers")
    assert "Partition c" in get_page(app, tmp_path, "/job?id=report")
    assert "partition c has 1 job and no worker" in get_page(app, tmp_path, "/")


def test_changes_apply_in_every_partition(app, map_queues, store, send, command):
    map_queues(jobs=["a", "b"], reports="c")
    send(" ".join("x" * 40), tenant="acme")
    for name in "ab":
        register(store(name), name)

    def fetch():
        return [store(name).fetch(name, 0, [QueueSpec("jobs")]) for name in "ab"]

    for target in ("jobs", "jobs acme"):
        command(f"pause {target}")
        assert fetch() == [None, None]
        command(f"resume {target}")
    command("pause --task work")
    assert [each.paused_tasks for each in fetch()] == [[b"work"]] * 2
    command("weight jobs acme 3")
    assert all(each.weight == 3 for each in map(partition_tenant(app), "ab"))
    assert "spread over the partitions a, b" in command("limit jobs --to 1", 1)
    command("limit reports --to 1")
    assert "reports" in command("limits")
    assert "only the default partition" in command("rollback reports", 1)
    assert command("purge jobs -f") == "38 jobs deleted\n"
    assert len(json.loads(command("audit-log --json"))["entries"]) == 8


def partition_tenant(app):
    """Return a function that returns the tenant of the tests in a partition."""
    with connect(app) as store:
        partitions = collect_snapshot(app, store).partitions
    return lambda name: partitions[name].snapshot.queues["jobs"].tenants["acme"]


def test_doctor_names_missing_workers_shared_shards_and_missing_pauses(
    cluster, map_queues, store, command
):
    map_queues(jobs=["a", "b"])
    for name in "ab":
        register(store(name), name)
    assert get_findings(command, 0) == {}
    command("pause jobs")

    map_queues(jobs=["a", "b", "main"])
    findings = get_findings(command)
    shared = f"the partitions a, main share the shard 127.0.0.1:{cluster.get_primary('a').port}, and so one CPU core"
    assert findings.keys() == {
        shared,
        "partition main has 0 jobs and no worker",
        "jobs is paused, but not in partition main",
    }
    assert cluster.get_primary(findings[shared].split()[-1]) is cluster.get_primary("c")


def test_doctor_names_a_partition_that_lacks_the_retention(map_queues, store, command):
    map_queues(jobs="a")
    command("retention --jobs 70000")
    map_queues(jobs=["a", "b"])
    for name in "ab":
        register(store(name), name)
    assert get_findings(command).keys() == {
        "partition b has another retention of failed jobs than the default partition"
    }
    command("retention --jobs 70000")
    assert get_findings(command, 0) == {}


def test_doctor_warns_if_one_shard_can_stop_the_others(start_cluster, map_queues, store, command):
    start_cluster("--cluster-require-full-coverage", "yes").wait_until_replicas_are_listed()
    map_queues(jobs=["a", "b"])
    for name in "ab":
        register(store(name), name)
    assert list(get_findings(command, 0).values()) == ["set cluster-require-full-coverage to no"]


def test_a_queue_that_was_resumed_elsewhere_returns_to_its_partition_unpaused(
    map_queues, store, send, command
):
    map_queues(jobs="a")
    command("pause jobs")
    map_queues(jobs="b")
    command("resume jobs")
    map_queues(jobs="a")
    send("first")
    register(store("a"), "worker")
    assert store("a").fetch("worker", 0, [QueueSpec("jobs")])


@pytest.mark.parametrize("mapping", [{"jobs": "b"}, {}, {"jobs": ["b", "c"]}], ids=str)
def test_jobs_that_a_changed_mapping_has_left_behind_are_found_and_moved(
    app, map_queues, store, send, command, mapping
):
    map_queues(jobs="a")
    names = [f"{n:03}" for n in range(120)]
    for name in names:
        send(name, tenant="acme", task_id=name)
    old = store("a")
    register(old, "worker")
    old.schedule(old.fetch("worker", 0, [QueueSpec("jobs")]).tag, 2e9)
    old.dead_letter(old.fetch("worker", 0, [QueueSpec("jobs")]).tag, "a reason")
    old.unregister("worker")

    map_queues(**mapping)
    hint = get_findings(command)[
        "jobs has 119 jobs in partition a, to which it is no longer mapped"
    ]
    assert "no longer mapped" in command("explain 005")
    output = command(hint.removeprefix("celery strategies ") + " -f")
    assert output.strip() == "119 jobs moved to jobs"
    assert command("jobs move -Q jobs --to jobs -f").strip().startswith("0 jobs")
    assert command("jobs retry -f").strip() == "1 job retried"
    jobs = list_jobs(app)
    assert sorted(job.id for job in jobs) == names
    assert {job.partition for job in jobs} == set(mapping.get("jobs", ["default"]))
    for partition in {job.partition for job in jobs}:
        own = [job.id for job in jobs if job.partition == partition and job.id > "001"]
        assert own == sorted(own)
    assert "a" not in json.loads(command("status --json"))["partitions"]


def test_a_move_between_partitions_loses_and_doubles_nothing_wherever_it_is_interrupted(
    cluster, app, map_queues, send, command, monkeypatch
):
    map_queues(jobs="a", reports=["b", "c"])
    run_script, names = Store.run_script, [f"{n:02}" for n in range(60)]
    for step in count():
        cluster.flush()
        for name in names:
            send(name, task_id=name)
        calls = count()

        def lose_reply(self, name, *arguments, **options):
            reply = run_script(self, name, *arguments, **options)
            if name in ("edit_jobs", "receive_jobs") and next(calls) == step:  # noqa: B023
                raise ConnectionLost("the reply was lost")
            return reply

        with monkeypatch.context() as patch:
            patch.setattr(Store, "run_script", lose_reply)
            try:
                with connect(app) as store:
                    Jobs(app, store).move(JobSelector(queue="jobs"), "reports")
                break
            except StrategiesError:
                assert any("of an interrupted move" in each for each in get_findings(command))
        command("repair" if step % 2 else "jobs move -Q jobs --to reports -f")
        assert sorted(job.id for job in list_jobs(app)) == names
    assert step >= 5


def test_a_moved_debounced_job_takes_its_latest_call_along(cluster, app, map_queues, command):
    map_queues(jobs="a")
    add_tasks(app)
    for draft in ("first", "last"):
        app.tasks["save"].delay(draft)
    map_queues(jobs="b")
    command("jobs move --to jobs -f")
    [job] = list_jobs(app)
    assert (job.partition, job.arguments) == ("b", "('last',) {}")
    assert not cluster.get_primary("a").client.keys("*unique*")


def test_an_unreachable_partition_is_named_and_the_others_are_shown(
    start_cluster, app, map_queues, send, command, tmp_path
):
    cluster = start_cluster(replicas=False)
    map_queues(jobs=["a", "b"], reports="b")
    send("r", "reports")
    with connect(app) as store:
        register(store.for_partition("b"), "worker@b", "reports")
    cluster.get_primary("a").stop(signal.SIGKILL)

    assert "unreachable, and missing from all figures" in command("status")
    assert any(each.startswith("partition a is unreachable") for each in get_findings(command))
    assert "alive" in command("alive worker@b")
    assert "unreachable" in command("alive worker@a", 1)
    assert "unreachable" in command("pause jobs", 1)
    command("pause reports")
    assert "unreachable" in command("jobs list", 1)
    assert "paused" in command("jobs list --queue reports")
    assert get_metric(app, "partition_up", partition="a") == 0
    assert get_metric(app, "slots_wanted", queue="jobs") is None
    assert get_metric(app, "jobs", queue="reports", state="paused") == 1
    assert "which are unreachable: a" in get_page(app, tmp_path, "/queues")


def test_a_large_move_does_not_double_the_jobs_of_an_interrupted_one(
    cluster, app, map_queues, send, command, monkeypatch
):
    map_queues(large="a", small="b", jobs="c")
    send("x y z", "small")
    send("x", "large")
    source = cluster.get_primary("a").client
    model = json.loads(source.rpop("{a}:large"))
    copies = (model | {"headers": model["headers"] | {"id": str(n)}} for n in range(10_100))
    source.lpush("{a}:large", *map(json.dumps, copies))
    run_script = Store.run_script

    def lose_reply(self, name, *arguments, **options):
        reply = run_script(self, name, *arguments, **options)
        if name == "receive_jobs":
            raise ConnectionLost("the reply was lost")
        return reply

    with monkeypatch.context() as patch:
        patch.setattr(Store, "run_script", lose_reply)
        with pytest.raises(StrategiesError), connect(app) as store:
            Jobs(app, store).move(JobSelector(queue="small"), "jobs")
    command("jobs move -Q large --to jobs -f")
    command("repair")
    assert cluster.get_primary("c").client.llen("{c}:jobs") == 10_103


def test_a_destination_that_is_down_neither_takes_jobs_nor_blocks_their_source(
    start_cluster, app, map_queues, send, command
):
    cluster = start_cluster(replicas=False)
    map_queues(jobs="a", reports="b")
    send("x y z")
    source = cluster.get_primary("a").client
    cluster.get_primary("b").stop(signal.SIGKILL)
    assert "unreachable" in command("jobs move -Q jobs --to reports -f", 1)
    assert source.llen("{a}:jobs") == 3

    # As after a move during which the destination failed.
    job = {"partition": "b", "token": "t", "queue": "reports", "priority": 0, "message": "{}"}
    source.xadd("{a}:strategies:outbox", job)
    assert command("jobs delete -Q jobs -f").strip() == "3 jobs deleted"
    assert any("of an interrupted move" in each for each in get_findings(command))


def test_a_move_skips_the_jobs_whose_revoke_limit_or_key_would_stay_behind(
    cluster, app, map_queues, send, command
):
    map_queues(jobs="a", reports="b", other="c")
    add_tasks(app)
    send("plain")
    send("revoked", task_id="revoked")
    cluster.get_primary("a").client.zadd("{a}:strategies:revoked", {"revoked": 2**40})
    app.tasks["save"].delay("draft")
    send("limited", "reports", task="limited")
    skipped = {"revoked": 1, "limit or unique key in another partition": 2}
    for dry_run in (True, False):
        with connect(app) as store:
            result = Jobs(app, store).move(JobSelector(), "other", dry_run=dry_run)
        assert (result.changed, result.skipped) == (1, skipped)


def test_a_move_out_of_a_spread_queue_keeps_every_unique_key(cluster, app, map_queues):
    map_queues(jobs=["a", "b", "c"], urgent="a")
    once = add_tasks(app).tasks["once"]
    ids = [once.delay(f"{n}").id for n in range(12)]
    in_a = sum(job.partition == "a" for job in list_jobs(app))
    with connect(app) as store:
        result = Jobs(app, store).move(JobSelector(queue="jobs"), "urgent")
    assert (result.changed, sum(result.skipped.values())) == (in_a, 12 - in_a)
    assert [once.delay(f"{n}").id for n in range(12)] == ids


def test_the_jobs_of_a_former_partitions_last_worker_are_found_after_its_death(
    cluster, app, map_queues, store, send, command
):
    map_queues(jobs="a")
    for name in ("late", "early"):
        send(name, task_id=name)
    old = store("a")
    register(old, "worker")
    _, early = (old.fetch("worker", slot, [QueueSpec("jobs")]) for slot in range(2))
    old.ack_early(early.tag)
    map_queues(jobs="b")
    register(store("b"), "new")
    assert command("repair") == "Nothing to repair.\n"
    old.connection.execute("ZADD", old.keys.workers, 0, "worker")

    assert list(get_findings(command).values()) == ["celery strategies repair"]
    command("repair")
    hints = list(get_findings(command).values())
    assert hints == [
        "celery strategies jobs move --queue jobs --to jobs",
        "celery strategies jobs retry --queue jobs",
    ]
    command("jobs move --queue jobs --to jobs -f")
    command("jobs retry --queue jobs -f")
    assert [(job.id, job.partition) for job in list_jobs(app)] == [("late", "b"), ("early", "b")]
    assert get_findings(command, 0) == {}


def test_a_chord_completes_when_its_failed_member_is_retried_from_a_former_partition(
    app, map_queues, store, command, start_worker
):
    map_queues(jobs="a")
    add, total = add_tasks(app).tasks["add"], app.tasks["total"]
    result = chord([add.s(1, 1), add.s(2, 2)], total.s())()
    old = store("a")
    register(old, "worker")
    old.dead_letter(old.fetch("worker", 0, [QueueSpec("jobs")]).tag, "a reason")
    old.unregister("worker")

    map_queues(jobs="b")
    command("jobs move --queue jobs --to jobs -f")
    start_worker(pool="solo", project="tests.cluster.project")
    wait_until(result.parent[1].ready, "the other member has run")
    assert not result.ready()
    command("jobs retry --queue jobs -f")
    assert result.get(20) == 6


def test_moved_jobs_are_found_after_the_mapping_is_reverted(
    cluster, app, map_queues, send, command
):
    map_queues(jobs="a")
    send("x y z")
    map_queues(jobs="b")
    command("jobs move -Q jobs --to jobs -f")
    map_queues(jobs="a")
    assert [job.partition for job in list_jobs(app)] == ["b"] * 3
