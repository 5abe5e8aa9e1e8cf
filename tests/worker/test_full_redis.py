"""A job that ends on a full Redis is continued as on any other. Its own calls are refused, as a producer's are."""

from __future__ import annotations

import pytest
from celery import Celery, chain, chord, group

from celery_strategies import unique


@pytest.fixture
def server(app: Celery, start_redis):
    """A server for the broker and the results."""
    server = start_redis()
    app.conf.update(
        broker_url=server.url,
        result_backend=server.url,
        task_ignore_result=False,
        task_publish_retry=False,
    )
    return server


@pytest.fixture
def calls(app: Celery) -> list[object]:
    """Define the tasks, and return the list to which they add."""
    calls: list[object] = []

    @app.task(name="note", shared=False)
    def note(value):
        calls.append(value)
        return value

    def retry_once(self):
        calls.append(self.request.retries)
        if not self.request.retries:
            raise self.retry(countdown=0)

    app.task(name="retry", bind=True, shared=False)(retry_once)

    @app.task(name="unique retry", bind=True, shared=False)
    @unique(until="end")
    def retry_unique(self):
        retry_once(self)

    @app.task(name="replace", bind=True, shared=False)
    def replace(self, signature):
        return self.replace(app.signature(signature))

    @app.task(name="fan out", shared=False)
    def fan_out(signature):
        for task in (note.si("refused"), retry_unique.si()):  # Even if an argument names the task.
            with pytest.raises(Exception, match="maxmemory"):
                task.delay()
        calls.append("done")

    return calls


def fill(server) -> None:
    """Put the server in the middle of its margin, so that buffers that come and go change nothing."""
    server.client.setrange("backlog", 30_000_000, "x")
    server.client.config_set("maxmemory", int(0.9 * server.client.info("memory")["used_memory"]))


@pytest.mark.parametrize("prefix", ["", "app:"])
@pytest.mark.parametrize(
    ("build", "expected"),
    [
        (lambda task: chain(task("note", [1]), task("note").set(queue="other")), [1, 1]),
        (lambda task: task("note", [1]).set(link=[task("note"), task("note")]), [1, 1, 1]),
        (lambda task: chain(task("note", [1]), group(task("note"), task("note"))), [1, 1, 1]),
        (lambda task: chord([task("note", [1]), task("note", [2])], task("note")), [1, 2, [1, 2]]),
        (lambda task: task("retry"), [0, 1]),
        (lambda task: task("unique retry"), [0, 1]),
        (lambda task: task("replace", [task("note", [1])]), [1]),
        (lambda task: task("replace", [chain(task("note", [1]), task("note"))]), [1, 1]),
        (lambda task: task("replace", [group(task("note", [1]), task("note", [2]))]), [1, 2]),
        (lambda task: task("missing").on_error(task("note", [1], immutable=True)), [1]),
        (lambda task: task("fan out", [task("note")]), ["done"]),
    ],
    ids=[
        "chain",
        "callbacks",
        "group",
        "chord",
        "retry",
        "unique",
        "replaced",
        "replaced by a chain",
        "replaced by a group",
        "dead letter",
        "own calls",
    ],
)
def test_a_job_is_continued(app, server, calls, make_worker, build, expected, prefix):
    app.conf.broker_transport_options = {"global_keyprefix": prefix}
    build(app.signature).delay()
    worker = make_worker("jobs,other", strategies_unknown_task_grace=0)
    fill(server)
    worker.drain()
    assert calls == expected
