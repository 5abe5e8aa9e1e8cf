"""The last release and today's code share one Redis, as they do during a deploy and after its rollback.

A test with ``first`` and ``second`` runs twice: for the upgrade, and for the way back.
"""

from __future__ import annotations

import json
import subprocess
import sys
from contextlib import ExitStack, closing
from pathlib import Path

import pytest

from celery_strategies.broker import scripts
from tests.support.waiting import wait_until
from tests.support.worker import ROOT, project_environment
from tests.system.layouts.release import PROJECT, Process, extract_release, get_environment
from tests.system.layouts.scenario import create_sample

pytestmark = pytest.mark.slow


class Build:
    """One version of the package. Calling it evaluates an expression of ``release_project.py``."""

    def __init__(self, folder, app, start_worker, stack):
        self.folder, self._app, self._start_worker, self._stack = folder, app, start_worker, stack
        self._process = None

    def __call__(self, expression):
        if self._process is None:
            process = Process(self.folder, self._app.conf.broker_url, self._app.conf.changes)
            self._process = self._stack.enter_context(closing(process))
        return self._process(expression)

    def start_worker(self, **options):
        return self._start_worker(project=PROJECT, env=get_environment(self.folder), **options)


@pytest.fixture(scope="module")
def released_package(tmp_path_factory):
    folder = tmp_path_factory.mktemp("release")
    return extract_release(folder, "celery_strategies", "celery_strategies_plugins")


@pytest.fixture(params=["upgrade", "rollback"])
def builds(request, released_package, app, start_worker):
    app.conf.strategies_history = 20_000
    with ExitStack() as stack:
        both = [Build(folder, app, start_worker, stack) for folder in (released_package, ROOT)]
        yield both if request.param == "upgrade" else both[::-1]


@pytest.fixture
def first(builds):
    return builds[0]


@pytest.fixture
def second(builds):
    return builds[1]


def wait_for_states(build, **states):
    wait_until(lambda: build(f"get_states(*{list(states)})") == states, f"the states are {states}")


def test_each_build_runs_its_own_code(first, second, log):
    for count, build in enumerate((first, second), 1):
        worker = build.start_worker()
        first("locate.delay()")
        assert Path(log.wait(count)[-1]).is_relative_to(build.folder / "celery_strategies")
        assert worker.end() == 0


def test_workers_of_both_builds_run_each_step_once(first, second, log):
    workers = [build.start_worker(slots=2) for build in (first, second)]
    expected = []
    for name, build in (("a", first), ("b", second)):
        step = "app.signature('work', [f'%s{n}.%d', 0.02], immutable=True)"
        build(f"[({step % (name, 1)} | {step % (name, 2)}).delay() for n in range(50)]")
        expected += [f"{name}{number}.{step}" for number in range(50) for step in (1, 2)]
    log.wait(len(expected))
    assert [worker.end() for worker in workers] == [0, 0]
    assert sorted(log.read()) == sorted(expected)
    assert all("succeeded in" in worker.log() for worker in workers)
    assert first("client.repair()") == second("client.repair()") == []


@pytest.mark.parametrize("backlog", [0, 5000], ids=["found", "behind a backlog"])
def test_a_revoked_job_does_not_run(first, second, app, redis, log, backlog):
    first("send('revoked')")
    [message] = redis.client.lrange("jobs", 0, -1)
    filler = json.loads(message)
    filler["headers"].update(id="filler", expires="2020-01-01T00:00:00+00:00")
    for push in (redis.client.lpush, redis.client.rpush)[: 2 * bool(backlog)]:
        push("jobs", *[json.dumps(filler)] * backlog)
    first("(app.signature('work', ['step']) | app.signature('fail').set(task_id='next')).delay()")
    first("app.control.revoke(['revoked', 'next'])")
    assert (message in redis.client.lrange("jobs", 0, -1)) == bool(backlog)
    worker = second.start_worker()
    assert log.wait(1, timeout=120) == ["step"]
    wait_for_states(second, revoked="cancelled", next="cancelled")
    assert worker.end() == 0
    assert log.read() == ["step"]


def test_both_builds_add_to_the_same_refusals_and_statistics(first, second, app, log):
    app.conf.strategies_max_backlog = 2
    for count, build in enumerate((first, second), 1):
        assert build(f"[send('{count}'), send('{count}', 'fail'), send('x')]")[-1] == "refused"
        build("app.send_task('work', ['none'])")
        worker = build.start_worker()
        log.wait(3 * count)
        assert worker.end() == 0
    expected = {
        "tasks": {"work": [4, 0], "fail": [0, 2]},
        "starts": {"acme": 4, "": 2},
        "refused": {"acme": 2},
    }
    assert first("describe_statistics()") == second("describe_statistics()") == expected


def test_an_operators_changes_hold(first, second, log):
    assert first.start_worker().end() == 0
    first("client.pause(tenant='idle'), client.pause(task='fail')")
    first("client.set_limit(tenant='bolt', to=1), client.set_retention(max_jobs=77)")
    first("client.set_weight(3, queue='jobs', tenant='bolt')")
    first("[send('idle', tenant='idle'), send('set aside', 'fail'), send('cancelled')]")
    first("[send(name, 'late', 600, tenant='bolt') for name in ('b1', 'b2')]")
    first("client.cancel('cancelled')")
    second.start_worker(slots=3)
    states = {"idle": "paused", "set aside": "paused", "b1": "running", "b2": "throttled"}
    for build in (first, second):
        wait_for_states(build, **states, cancelled="cancelled")
        assert build("client.get_snapshot().queues['jobs'].tenants['bolt'].weight") == 3
        assert build("client.get_snapshot().retention.max_jobs") == 77
        actions = build("sorted({entry.action for entry in client.iter_audit_log()})")
        assert actions == ["cancel jobs", "pause", "set limit", "set retention", "set weight"]
    second("client.resume(tenant='idle'), client.resume(task='fail')")
    assert sorted(log.wait(3)) == ["b1", "idle", "set aside"]


def test_calls_merge_with_the_other_builds_jobs(first, second, log):
    assert first("[send('unique', 'single'), send('d1', 'debounced')]") == ["unique", "d1"]
    assert second("send('unique', 'single', task_id='equal')") == "unique"
    scoped = "send('scoped', 'single', task_id='%s', queue='eu', headers={'account': 7}, user=1)"
    assert first(scoped % "own") == second(scoped % "equal") == "own"
    assert second("send('d2', 'debounced')") == "d1"
    second.start_worker()
    assert sorted(log.wait(2)) == ["d2", "unique"]
    assert first("send('unique', 'single', task_id='again')") == "again"
    assert log.wait(3)[2:] == ["unique"]


def test_the_jobs_of_a_stopped_worker_go_on(first, second, log):
    worker = first.start_worker(slots=2)
    first("[send('failed', 'fail'), send('succeeded'), send('scheduled', countdown=600)]")
    first("send('long', 'resumable')")
    states = {"failed": "failed", "succeeded": "succeeded"}
    wait_for_states(second, **states, scheduled="scheduled", long="running")
    log.wait(3)
    assert worker.end() == 0
    assert second("client.get_job('failed').failure.error") == "ValueError"
    assert second("client.get_job('long').progress") == 0.5
    first("bus.publish('orders.paid')")  # By the subscription that the worker has stored.
    second("client.retry('failed'), client.run_now('scheduled')")
    second.start_worker()
    assert sorted(log.wait(7)[3:]) == ["failed", "long from halfway", "orders.paid", "scheduled"]


def test_a_killed_workers_permit_holds_until_its_job_is_recovered(first, second, log):
    doomed = first.start_worker()
    first("send('a1', 'limited', 3)")
    log.wait(1)
    doomed.crash()
    second("send('a2', 'limited')")
    second.start_worker(slots=2)
    assert log.wait(5, timeout=60)[1:] in (
        ["a1", "a1 done", "a2", "a2 done"],
        ["a2", "a2 done", "a1", "a1 done"],
    )


def test_a_job_that_one_build_has_held_back_is_requeued_by_the_other(first, second, log):
    """Only today's code holds the job back. Whichever worker is there at the end of the grace period recovers it."""
    today = first if first.folder == ROOT else second
    doomed = first.start_worker(strategies_lease=None, strategies_lost_job_grace=10)
    first("send('a1', 'limited', 3)")
    log.wait(1)
    doomed.crash()
    finder = today.start_worker(queues="other")
    finder.wait_for_line("jobs that may still be running: 1")
    assert finder.end() == 0
    wait_for_states(second, a1="running")
    second.start_worker()
    assert log.wait(3, timeout=60) == ["a1", "a1", "a1 done"]
    assert second("client.repair()") == []


def test_jobs_with_a_queues_max_priority_run_on_the_other_build(first, second, app, log):
    app.conf.task_queue_max_priority = 10
    first("[send(str(priority), priority=priority) for priority in (None, *range(10))]")
    second.start_worker()
    assert sorted(log.wait(11)) == [*"0123456789", "None"]


@pytest.mark.parametrize(
    "settings",
    [
        {"strategies_group_mode": "fifo", "strategies_group_key_header": "group_key"},
        {"strategies_single_active_consumer": ["jobs"]},
    ],
    ids=["groups", "single active consumer"],
)
def test_ordered_jobs_keep_their_order_from_one_build_to_the_other(
    first, second, app, log, settings
):
    app.conf.update(settings)
    worker = first.start_worker(slots=2)
    first("[send(str(n), 'late', 0.2, headers={'group_key': 'a'}) for n in range(20)]")
    log.wait(1)
    second.start_worker(slots=2)
    assert worker.end() == 0
    second("send('20', 'late', headers={'group_key': 'a'})")
    assert log.wait(42) == [f"{number}{end}" for number in range(21) for end in ("", " done")]


def test_the_release_reads_and_drains_what_todays_code_has_stored(redis, tmp_path):
    """Run the release's own tests of its sample, on today's sample."""
    folder = extract_release(tmp_path)
    sample = folder / "tests/system/layouts/samples/2.json"
    sample.write_text(json.dumps(create_sample(redis)))
    done = subprocess.run(
        [
            sys.executable,
            "-m",
            "pytest",
            "tests/system/layouts/test_samples.py",
            "-k",
            "not never_changes",
        ],
        cwd=folder,
        env={**project_environment(redis.url, {}), "PYTHONPATH": str(folder)},
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode == 0, done.stdout + done.stderr


def test_each_key_of_the_release_keeps_its_name(released_package, redis):
    """The scenes above cannot reach every key."""
    with closing(Process(released_package, redis.url, {"broker_url": redis.url})) as release:
        released = release("sys.modules['celery_strategies.broker.scripts'].get_templates()")
    assert len(released) > 60
    assert released.items() <= scripts.get_templates().items()
