"""A job that runs twice continues its workflow once, and never less often."""

from __future__ import annotations

import time
from types import SimpleNamespace

import pytest
from celery import chord, group, signals
from celery.exceptions import Ignore, Reject

from celery_strategies import Client
from celery_strategies.broker.connection import ConnectionLost
from celery_strategies.broker.store import Store
from celery_strategies.worker.execution import copies
from tests.support.waiting import sleep


class Scene:
    """Two workers, and a task whose runs each wait for the test to say how they end."""

    def __init__(self, app, make_worker, log):
        self.app, self.log, self._ending = app, log, "succeed"

        @app.task(name="charge", shared=False, bind=True, acks_late=True, ignore_result=False)
        def charge(task):
            sleep(60)
            match self._ending:
                case "fail":
                    raise ValueError
                case "ignore":
                    raise Ignore
                case "requeue":
                    raise Reject(requeue=True)
                case "retry":
                    raise task.retry(countdown=0)
                case "replace":
                    return task.replace(self.step("replacement"))
                case "stop the chain":
                    task.request.chain = None
                case "None":
                    return None
            return self._ending

        self.job = charge.si()
        self.first, self.second = make_worker(), make_worker()
        self.steps = make_worker("steps")

    def step(self, name):
        return self.app.tasks["work"].si(name).set(queue="steps")

    def start_twice(self, workflow):
        """Let both workers run a workflow's job. The first has lost its lease."""
        workflow.apply_async()
        self.first.drain()
        self.lose_lease(self.first)
        self.second.drain()
        assert self.first.busy_slots == self.second.busy_slots == [0]

    def lose_lease(self, worker):
        worker.context.store.unregister(worker.context.worker_id)

    def end(self, worker, ending="succeed"):
        """End a worker's run, and let it start any job that follows in its queue."""
        self._ending = ending
        worker.finish()
        worker.drain()

    def read(self):
        self.steps.drain()
        return sorted(self.log.read())


@pytest.fixture
def scene(app, make_worker, log):
    return Scene(app, make_worker, log)


@pytest.fixture
def workflow(scene):
    job = scene.job.clone().set(task_id="charge-7")
    job.link(scene.step("callback"))
    job.link_error(scene.step("errback"))
    return job | scene.step("next")


@pytest.fixture(params=["the old copy first", "the new copy first"])
def order(request, scene):
    return (scene.first, scene.second)[:: 1 if "old" in request.param else -1]


@pytest.fixture
def counts(app, monkeypatch):
    """The states with which members are counted in a chord. Only Celery 5.7 ignores a repeated count."""
    states, backend = [], type(app.backend)
    count = backend.on_chord_part_return

    def record(self, request, state, *args, **options):
        states.append(state)
        return count(self, request, state, *args, **options)

    monkeypatch.setattr(backend, "on_chord_part_return", record)
    return states


@pytest.mark.parametrize(
    ("endings", "expected"),
    [
        ("succeed, succeed", "callback next"),
        ("ignore, succeed", "callback next"),
        ("succeed, ignore", "callback next"),
        ("succeed, fail", "callback next"),
        ("fail, succeed", "callback errback next"),
        ("fail, fail", "errback"),
        ("stop the chain, succeed", "callback next"),
        ("replace, replace", "callback next replacement"),
        ("replace, succeed", "callback next replacement"),
        ("succeed, replace", "callback next"),
        ("fail, replace", "callback errback next replacement"),
        ("None, None", "callback next"),
        ("succeed, None", "callback next"),
        ("replace, None", "callback next replacement"),
    ],
)
def test_what_follows_two_copies_happens_once(scene, workflow, order, endings, expected):
    scene.start_twice(workflow)
    for worker, ending in zip(order, endings.split(", "), strict=True):
        scene.end(worker, ending)
    assert scene.read() == expected.split()


@pytest.mark.parametrize("ending", ["succeed", "replace"])
def test_a_copy_that_has_returned_none_does_not_silence_the_result(scene, workflow, order, ending):
    scene.start_twice(workflow)
    scene.end(order[0], "None")
    scene.end(order[1], ending)
    replacement = ["replacement"] * (ending == "replace")
    assert scene.read() == ["callback", "callback", "next", "next", *replacement]


def test_a_third_copy_does_not_repeat_the_step_of_the_result(scene, workflow):
    scene.start_twice(workflow)
    scene.lose_lease(scene.second)
    scene.end(scene.second, "None")
    scene.end(scene.first)
    [third] = [worker for worker in (scene.first, scene.second) if worker.busy_slots]
    scene.end(third)
    assert scene.read() == ["callback", "callback", "next", "next"]


@pytest.mark.parametrize("shape", ["a member's first step", "before a chord", "before a group"])
def test_a_step_that_leads_into_a_chord_is_never_repeated(app, scene, order, counts, shape):
    member, other, body = map(scene.step, ("member", "other", "body"))
    scene.start_twice(
        {
            "a member's first step": lambda: chord([scene.job | member, other], body, app=app),
            "before a chord": lambda: scene.job | chord([member, other], body, app=app),
            "before a group": lambda: scene.job | group(member, other) | body,
        }[shape]()
    )
    scene.end(order[0], "None")
    scene.end(order[1])
    assert (scene.read(), len(counts)) == (["body", "member", "other"], 2)


@pytest.mark.parametrize("endings", ["succeed succeed", "succeed ignore", "ignore succeed"])
def test_the_retries_of_two_copies_continue_once(scene, workflow, order, endings):
    scene.start_twice(workflow)
    for worker in order:
        scene.end(worker, "retry")
    for worker, ending in zip(order, endings.split(), strict=True):
        scene.end(worker, ending)
    assert scene.read() == ["callback", "next"]


@pytest.mark.parametrize("of_retry", ["succeed", "ignore", "fail"])
def test_a_copy_continues_although_the_other_has_retried(scene, workflow, order, of_retry):
    scene.start_twice(workflow)
    scene.end(order[0], "retry")
    scene.end(order[1])
    scene.end(order[0], of_retry)
    assert scene.read() == ["callback", "next"]


def test_a_copy_that_ends_before_the_other_starts_has_continued(scene, workflow):
    workflow.apply_async()
    scene.first.drain()
    scene.lose_lease(scene.first)
    scene.first.finish()
    assert scene.read() == ["callback", "next"]
    scene.second.drain()
    scene.end(scene.second)
    assert scene.read() == ["callback", "next"]


def test_a_copy_that_ends_after_its_lease_and_before_its_recovery_has_continued(
    redis, scene, workflow
):
    workflow.apply_async()
    scene.first.drain()
    redis.client.zadd("strategies:workers", {scene.first.context.worker_id: 1})
    scene.first.finish()
    scene.lose_lease(scene.first)
    scene.second.drain()
    scene.end(scene.second)
    assert scene.read() == ["callback", "next"]


def test_a_lease_that_ends_during_a_slow_handler_repeats_no_step(scene, workflow, monkeypatch):
    def outlast_lease(**_):
        signals.task_success.disconnect(outlast_lease)
        later = SimpleNamespace(monotonic=lambda: time.monotonic() + 11)
        monkeypatch.setattr(copies, "time", later)
        scene.lose_lease(scene.first)

    workflow.apply_async()
    scene.first.drain()
    signals.task_success.connect(outlast_lease)
    scene.first.finish()
    scene.second.drain()
    scene.end(scene.second)
    assert scene.read() == ["callback", "next"]


@pytest.mark.parametrize("is_stopping", [False, True])
def test_a_copy_that_ends_in_an_outage_waits_to_hear_of_the_other(
    scene, workflow, monkeypatch, caplog, is_stopping
):
    scene.start_twice(workflow)
    scene.end(scene.second)
    scene.first.context.table.worker.stopping = is_stopping
    check, errors = Store.check_run, [ConnectionLost("down")] * 4

    def check_after_outage(*args, **options):
        if errors:
            raise errors.pop()
        return check(*args, **options)

    monkeypatch.setattr(Store, "check_run", check_after_outage)
    scene.end(scene.first)
    assert (errors, scene.read()) == ([], ["callback", "next"])
    assert caplog.text.count("Cannot store a result or publish a task for") == 1


def test_a_copy_that_cannot_publish_leaves_the_step_to_the_other(app, scene, order, monkeypatch):
    scene.start_twice(scene.job | scene.step("next"))
    with monkeypatch.context() as patch:
        patch.setitem(vars(app), "send_task", lambda *_, **__: 1 / 0)
        with pytest.warns(RuntimeWarning, match="outside body"):
            scene.end(order[0])
    scene.end(order[1])
    assert scene.read() == ["next"]


@pytest.mark.parametrize(
    ("endings", "state"),
    [
        ("succeed differ", "SUCCESS"),
        ("None succeed", "SUCCESS"),
        ("ignore succeed", "SUCCESS"),
        ("succeed fail", "SUCCESS"),
        ("fail succeed", "FAILURE"),
        ("fail fail", "FAILURE"),
    ],
)
def test_two_copies_count_once_in_their_chord(app, scene, order, counts, endings, state):
    scene.start_twice(chord([scene.job, scene.step("member")], scene.step("body"), app=app))
    for worker, ending in zip(order, endings.split(), strict=True):
        scene.end(worker, ending)
    assert counts == [state]
    assert scene.read() == (["body", "member"] if state == "SUCCESS" else ["member"])


def test_a_later_job_with_the_same_id_continues_its_own_workflow(scene, workflow):
    for runs in (1, 2):
        scene.start_twice(workflow)
        scene.end(scene.first)
        scene.end(scene.second)
        assert scene.read() == ["callback"] * runs + ["next"] * runs


@pytest.mark.parametrize("retries", [0, 1])
def test_an_operators_retry_rejoins_the_chord_of_two_failed_copies(app, scene, retries):
    scene.start_twice(chord([scene.job, scene.step("member")], scene.step("body"), app=app))
    scene.end(scene.first, "fail")
    scene.end(scene.second, "fail")
    retry_failed_job(app, scene)
    for _ in range(retries):
        scene.end(scene.second, "retry")
    scene.end(scene.second)
    assert scene.read() == ["body", "member"]


@pytest.mark.parametrize(
    ("of_old_copy", "of_retry", "expected"),
    [
        ("fail", "succeed", "callback errback next"),
        ("fail", "fail", "errback errback"),
        ("succeed", "succeed", "callback next"),
    ],
)
def test_an_operators_retry_publishes_the_steps_that_are_missing(
    app, scene, workflow, of_old_copy, of_retry, expected
):
    scene.start_twice(workflow)
    scene.end(scene.first, of_old_copy)
    scene.end(scene.second, "fail")
    retry_failed_job(app, scene)
    scene.end(scene.second, of_retry)
    assert scene.read() == expected.split()


def retry_failed_job(app, scene):
    with Client(app) as client:
        [job] = [job for job in client.list_jobs().jobs if job.failure]
        assert client.retry(job.id).changed == 1
    scene.second.drain()


def test_a_job_that_has_requeued_itself_continues(scene, workflow):
    workflow.apply_async()
    scene.first.drain()
    scene.end(scene.first, "requeue")
    scene.end(scene.first)
    assert scene.read() == ["callback", "next"]


@pytest.mark.parametrize("ending", ["succeed", "fail", "replace"])
def test_a_job_that_runs_once_makes_one_call_and_leaves_no_key(
    redis, scene, workflow, monkeypatch, ending
):
    scripts, run = [], Store.run_script
    monkeypatch.setattr(
        Store, "run_script", lambda *args, **kw: scripts.append(args[1]) or run(*args, **kw)
    )
    workflow.apply_async()
    scene.first.drain()
    scene.end(scene.first, ending)
    assert (scripts.count("check_cancelled"), scripts.count("mark_copies")) == (1, 0)
    assert not redis.client.keys("strategies:copies:*")


def test_the_marks_expire_and_are_written_on_a_full_redis(redis, scene, workflow):
    def fill_redis(**_):
        redis.client.config_set("maxmemory", 1)

    scene.start_twice(workflow)
    signals.task_success.connect(fill_redis)
    try:
        scene.first.finish()
    finally:
        signals.task_success.disconnect(fill_redis)
        redis.client.config_set("maxmemory", 0)
    [key] = redis.client.keys("strategies:copies:*")
    assert 86_000 < redis.client.ttl(key) <= 86_400
    scene.end(scene.second)
    assert scene.read() == ["callback", "next"]
