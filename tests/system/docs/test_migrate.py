"""Follow docs/start/migrate.md with its own code and commands, while jobs keep arriving."""

from __future__ import annotations

import json
import socket
import subprocess
from collections.abc import Iterator
from contextlib import closing

import pytest
from celery import Celery

from celery_strategies import Client
from tests.support.waiting import wait_for_exit, wait_until
from tests.support.worker import ROOT
from tests.system.docs.page import PageRunner, parse_blocks, parse_section

GUIDE = ROOT / "docs/start/migrate.md"
TRIAL = ROOT / "docs/start/trial.md"
ROLLBACK = ROOT / "docs/operate/stock-workers.md"
#: Added to the guide's project. It notes each run, and lets a job wait for the test.
OBSERVER = """
import os, time, redis
from celery import signals

app.conf.worker_concurrency = 2
notes = redis.Redis.from_url(app.conf.broker_url)

@signals.task_prerun.connect
def note_start(task_id, task, **_):
    notes.rpush("test:starts", f"{task_id} {task.request.hostname.partition('@')[0]}")
    while task_id.startswith("long") and not os.path.exists("finish"):
        time.sleep(0.05)

@signals.task_success.connect
def note_end(sender, **_):
    notes.rpush("test:ends", sender.request.id)
"""
#: Publishes for three tenants. It loads the project again when that gets its router, as in a deploy.
PRODUCER = """
import importlib, itertools, os, pathlib, time, proj

for number in itertools.count():
    if os.path.exists("finish"):
        break
    tenant = ("acme", "bolt", "coil")[number % 3]
    if "route_to_trial" in pathlib.Path("proj.py").read_text() and not proj.app.conf.task_routes:
        importlib.reload(proj)
    options = {"countdown": 1} if number % 10 == 0 else {}
    proj.app.send_task("proj.work", [tenant], task_id=f"{tenant}-{number}", **options)
    proj.notes.rpush("test:sent", f"{tenant}-{number}")
    time.sleep(0.05)
"""
#: A task whose arguments do not name a tenant. It retries once.
STEP = """
@app.task(bind=True)
def step(self, label):
    notes.rpush(f"test:{label}", self.request.delivery_info["routing_key"])
    if not self.request.retries:
        raise self.retry(countdown=0)
"""
WORKFLOWS = """
from celery_strategies import tenant
from proj import step, work

for name in ("acme", "coil"):
    (work.si(name) | step.si(f"{name}:positional")).delay()
    (work.si(name=name) | step.si(f"{name}:keyword")).delay()
    with tenant(name):
        step.delay(f"{name}:block")
    step.apply_async([f"{name}:header"], headers={"fair_key": name})
"""

pytestmark = pytest.mark.slow


@pytest.fixture
def server(start_redis):
    """A Redis with persistence, as ``doctor`` asks."""
    return start_redis(keep=True)


@pytest.fixture
def runner(server, tmp_path) -> Iterator[PageRunner]:
    """A directory with the guide's project."""
    with closing(PageRunner(tmp_path, server)) as runner:
        runner.run_page(GUIDE, blocks=parse_section(GUIDE, "1. Deploy the package"))
        with (tmp_path / "proj.py").open("a") as project:
            project.write(OBSERVER)
        yield runner


def test_the_trial_the_switch_and_a_rollback_run_each_job_once(runner, server, tmp_path):
    def read(name: str) -> list[str]:
        return server.client.lrange(f"test:{name}", 0, -1)

    def get_started(worker: str) -> list[str]:
        return [job for job, name in map(str.split, read("starts")) if name == worker]

    def wait_for_tenants(worker: str) -> set[str]:
        """Return whose jobs a worker runs, judging by its next twenty."""
        before = len(get_started(worker))
        wait_until(lambda: len(get_started(worker)) >= before + 20, f"{worker} runs jobs")
        return {job.partition("-")[0] for job in get_started(worker)[before:]}

    def find_worker(name: str) -> subprocess.Popen[bytes]:
        [worker] = [each for each in runner.running if f"-n {name}@" in each.args[-1]]
        return worker

    def wait_for_stop(process: subprocess.Popen[bytes]) -> None:
        assert wait_for_exit(process, 60) == 0
        runner.running.remove(process)

    [doctor] = parse_section(GUIDE, "3. Check your app")
    _app, workers, _task_route, _call, *routing = parse_blocks(TRIAL)
    runner.run_page(GUIDE, blocks=[doctor, workers])
    (tmp_path / "producer.py").write_text(PRODUCER)
    producer = runner.start("python producer.py", tmp_path / "producer.log")
    runner.running.append(producer)
    assert wait_for_tenants("old") == {"acme", "bolt", "coil"}
    runner.run_page(GUIDE, blocks=routing)
    assert wait_for_tenants("trial") >= {"acme", "bolt"}
    assert wait_for_tenants("old") == {"coil"}
    runner.run_page(GUIDE, blocks=[doctor])

    runner.run_page(GUIDE, blocks=parse_section(GUIDE, "4. Switch one queue at a time"))
    runner.run("celery -A proj strategies doctor", "...celery also has stock workers: old@...", "")
    cancel_consumer = f"celery -A proj control -d old@{socket.gethostname()} cancel_consumer celery"
    runner.run(f"{cancel_consumer} --timeout 60", "...no longer consuming from celery...", "")
    wait_until(lambda: not server.client.exists("unacked"), "the stock worker has started its jobs")
    find_worker("old").terminate()
    wait_for_stop(find_worker("old"))
    assert wait_for_tenants("new") == {"coil"}
    runner.run_page(GUIDE, blocks=[doctor])

    # Long jobs take both slots, so that the others pile up where stock workers cannot see them.
    long_jobs = {"long-1", "long-2"}
    with Celery(broker=server.url, set_as_current=False) as app, closing(Client(app)) as client:
        for job in long_jobs:
            app.send_task("proj.work", ["acme"], task_id=job, queue="trial")
        wait_until(lambda: long_jobs <= {*get_started("trial")}, "the long jobs run")
        wait_until(
            lambda: client.get_snapshot().queues["trial"].hidden_from_stock_workers >= 10,
            "a backlog is classified by tenant",
        )
    backlog = set(read("sent"))
    start_stock_worker, rollback = (
        block.text.strip() for block in parse_section(ROLLBACK, "Roll back")
    )
    runner.run(start_stock_worker, "", "")
    find_worker("trial").terminate()
    assert wait_for_tenants("back") == {"acme", "bolt"}, "new jobs run before the rollback"
    assert not backlog <= {*read("ends")}
    runner.run(rollback, "...Stock workers can now see all waiting jobs of trial...", "")
    wait_until(lambda: backlog <= {*read("ends")}, "the stock worker has run the backlog")
    assert not long_jobs & {*read("ends")}

    (tmp_path / "finish").touch()
    wait_for_stop(producer)
    wait_for_stop(find_worker("trial"))
    sent = {*read("sent"), *long_jobs}
    wait_until(lambda: sent <= {*read("ends")}, "all jobs have run")
    started = [each.split()[0] for each in read("starts")]
    assert sorted(started) == sorted(read("ends")) == sorted({*started})


def test_blocks_and_chains_follow_their_tenant_into_the_trial_and_retries_stay(
    runner, server, tmp_path
):
    _app, workers, _task_route, _call, router, _ = parse_blocks(TRIAL)
    with (tmp_path / "proj.py").open("a") as project:
        project.write(STEP)
    runner.run_page(GUIDE, blocks=[router, workers])
    (tmp_path / "workflows.py").write_text(WORKFLOWS)
    runner.run("python workflows.py", "", "")
    wait_until(lambda: server.client.llen("test:ends") == 12, "all jobs have run")
    for source in ("positional", "keyword", "block", "header"):
        queue = "celery" if source == "header" else "trial"
        assert server.client.lrange(f"test:acme:{source}", 0, -1) == [queue] * 2, source
        assert server.client.lrange(f"test:coil:{source}", 0, -1) == ["celery"] * 2, source


@pytest.mark.parametrize("fair_share", [True, False])
def test_a_stock_worker_is_served_first_and_doctor_says_so(
    app, redis, start_worker, send, log, command, fair_share
):
    app.conf.strategies_fair_share = fair_share
    new, old = start_worker(), start_worker(stock=True, pool="threads")

    def is_stock_worker_waiting() -> bool:
        clients = redis.client.client_list()
        return any(each["cmd"] == "brpop" and "b" in each["flags"] for each in clients)

    for count in range(1, 21):
        wait_until(is_stock_worker_waiting, "the stock worker blocks on the list")
        send("a")
        log.wait(count)
    # Once a second, its call ends and is sent again.
    assert new.log().count(" received") < old.log().count(" received") / 2
    [finding] = json.loads(command("doctor --json"))
    assert finding["message"].startswith(f"jobs also has stock workers: {old.name}. They get each")
