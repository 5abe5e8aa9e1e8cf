"""A body is decoded once, before its job starts. The app's decoder may read a database, and fail later."""

from __future__ import annotations

from dataclasses import dataclass

import pytest
from kombu.serialization import register, unregister
from kombu.utils import json

from celery_strategies import Client, checkpoint, last_checkpoint
from tests.support.waiting import wait_until


@dataclass
class Row:
    name: str


@pytest.fixture
def decoded(monkeypatch):
    """The names of the rows that have been decoded."""
    names = []

    def decode(name):
        names.append(name)
        return Row(name)

    for registry in ("_encoders", "_decoders"):
        monkeypatch.setattr(json, registry, dict(getattr(json, registry)))
    json.register_type(Row, "row", lambda row: row.name, decode)
    return names


@pytest.fixture
def reversed_json(app):
    """A serializer whose bodies are not JSON."""
    app.conf.accept_content = ["json", "text/reversed"]
    encode, decode = (lambda body: json.dumps(body)[::-1]), (lambda text: json.loads(text[::-1]))
    register("reversed", encode, decode, "text/reversed")
    yield
    unregister("reversed")


@pytest.fixture
def use(app):
    @app.task(name="use", shared=False)
    def use(row, fail=False):
        if fail:
            raise ValueError(row)

    return use


@pytest.mark.parametrize("fail", [False, True])
def test_a_job_with_later_steps_is_decoded_once(app, make_worker, decoded, use, log, fail):
    app.tasks["add"].keep_failed = False
    work = app.tasks["work"]
    first = use.s(Row("a"), fail).set(link=work.si("callback"), link_error=work.si("errback"))
    (first | work.si("step")).delay()
    make_worker().drain()
    assert sorted(log.read()) == (["errback"] if fail else ["callback", "step"])
    assert decoded == ["a"]


def test_a_scheduled_job_is_decoded_when_it_is_due(clock, make_worker, decoded, use):
    use.apply_async([Row("a")], countdown=60)
    worker = make_worker()
    worker.drain()
    assert decoded == []
    worker.run_for(clock, 61, interval=10)
    assert decoded == ["a"]


@pytest.mark.parametrize(("serializer", "expected"), [("json", []), ("reversed", ["a"])])
@pytest.mark.usefixtures("reversed_json")
def test_inspect_scheduled_decodes_a_job_at_most_once(
    make_worker, decoded, use, serializer, expected
):
    use.apply_async([Row("a")], countdown=60, serializer=serializer)
    worker = make_worker()
    for _ in range(3):
        [entry] = worker.control("scheduled")
        worker.drain()
    assert decoded == expected
    assert json.loads(json.dumps(entry))["request"]["args"] == [Row("a")]


@pytest.mark.parametrize(("new_name", "states"), [("a", [None, 1]), ("b", [None, None])])
def test_a_retry_is_compared_with_its_job_without_decoding_that_again(
    app, make_worker, decoded, new_name, states
):
    seen = []

    @app.task(shared=False, bind=True, resumable=True)
    def export(self, row):
        seen.append(last_checkpoint())
        if not self.request.retries:
            checkpoint(1)
            row.name = new_name
            raise self.retry(countdown=0)

    export.delay(Row("a"))
    make_worker().drain()
    assert (seen, decoded) == (states, ["a", new_name])


def test_a_job_that_removes_a_private_signature_from_its_arguments_is_not_kept(app, make_worker):
    app.tasks["add"].keep_failed = False

    @app.task(shared=False)
    def run_steps(steps):
        steps.pop()
        raise ValueError

    run_steps.delay([app.tasks["add"].s(1, 2)])
    public = run_steps.delay([app.tasks["work"].s("a")])
    make_worker().drain()
    assert [job.id for job in Client(app).list_jobs().jobs] == [public.id]


class TestInTheMainProcess:
    """The main process of a prefork worker reads a job's message only after the job has started."""

    @pytest.fixture
    def worker(self, app, start_worker, tmp_path, reversed_json):
        for name in ("order", "customer"):
            (tmp_path / name).touch()
        app.conf.task_ignore_result = False
        return start_worker(project="tests.worker.execution.rows_project", slots=2)

    @staticmethod
    def erase(app, then, **options):
        order, customer = ({"__type__": "row", "__value__": name} for name in ("order", "customer"))
        errback = app.signature("alert", [customer], immutable=True)
        return app.send_task("erase", [order, then], link_error=errback, **options)

    @pytest.mark.parametrize("protocol", [1, 2])
    def test_a_job_that_is_killed_gets_its_errback(self, app, worker, log, protocol):
        app.conf.task_protocol = protocol
        self.erase(app, "die")
        assert log.wait(2) == ["erased", "alert for customer"]

    def test_a_job_is_listed_and_terminated(self, app, worker, log):
        result = self.erase(app, "wait")
        log.wait(1)
        replies = app.control.broadcast("active", {"safe": True}, reply=True, limit=1, timeout=20)
        assert [job["id"] for job in replies[0][worker.name]] == [result.id]
        result.revoke(terminate=True)
        wait_until(lambda: result.state == "REVOKED")

    def test_a_body_that_is_not_json_does_not_break_remote_control(self, app, worker, log):
        self.erase(app, "wait", serializer="reversed")
        log.wait(1)
        assert app.control.ping(limit=1, timeout=20) == [{worker.name: {"ok": "pong"}}]
