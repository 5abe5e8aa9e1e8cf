"""A write that is too large for Redis fails its own job. Other writes wait for room."""

from __future__ import annotations

import time
from contextlib import closing
from types import SimpleNamespace

import pytest
from celery import chord

from celery_strategies import Client, JobState
from celery_strategies.worker.execution import writes

pytestmark = pytest.mark.slow

MB = 1_000_000
WITHOUT_INFO = ("--rename-command", "INFO", "")
#: The options of a server, and a size that it cannot take.
SERVERS = {
    "maxmemory": (("--maxmemory", "8mb"), 4 * MB),
    "beyond maxmemory": (("--maxmemory", "8mb"), 9 * MB),
    "no INFO": (("--maxmemory", "8mb", *WITHOUT_INFO, "--rename-command", "CONFIG", ""), 5 * MB),
    "bulk length": (("--proto-max-bulk-len", "1mb"), 2 * MB),
    "query buffer": (("--client-query-buffer-limit", "1mb"), 2 * MB),
}
REASON = "too large for Redis"


@pytest.fixture
def use_redis(app, start_redis):
    """Define the tasks, and return a function that starts a server for the broker and the results."""

    @app.task(name="export", bind=True, shared=False, ignore_result=False)
    def export(self, how, size, *_):
        text = "x" * size
        if how == "error":
            raise ValueError(text)
        if how == "retry":
            raise self.retry(("result", 1, text))
        if how == "publish":
            app.send_task("work", [text], queue="other", ignore_result=True)
            return None
        return text

    def start(*options):
        server = start_redis(*options, keep=False)
        app.conf.update(broker_url=server.url, result_backend=server.url)
        return server

    return start


@pytest.fixture(autouse=True)
def waits(monkeypatch):
    """Skip the sleeps between attempts. Call ``end`` when a slot evidently means to wait for good."""
    waits = SimpleNamespace(count=0, end=lambda: pytest.fail("the slot is stuck"))

    def sleep(_):
        waits.count += 1
        if waits.count == 40:
            waits.end()

    monkeypatch.setattr(writes, "time", SimpleNamespace(monotonic=time.monotonic, sleep=sleep))
    monkeypatch.setattr("kombu.utils.functional.sleep", lambda _: None)
    return waits


@pytest.mark.parametrize(("options", "size"), SERVERS.values(), ids=SERVERS)
@pytest.mark.parametrize("how", ["result", "error", "publish", "retry", "chain"])
def test_a_job_with_too_large_a_write_fails_alone(
    app, use_redis, make_worker, send, log, options, size, how
):
    use_redis(*options)
    work = app.tasks["work"]
    job = app.tasks["export"].s(how, size).set(task_id="large").on_error(work.si("errback"))
    (job | work.s() if how == "chain" else job).delay()
    send("next")
    make_worker().drain()
    assert log.read() == ["errback", "next"]
    assert app.backend.get_state("large") == "FAILURE"
    assert REASON in str(app.backend.get_result("large"))
    with closing(Client(app)) as client:
        assert client.get_job("large").state is JobState.FAILED


@pytest.mark.parametrize(("options", "size"), SERVERS.values(), ids=SERVERS)
@pytest.mark.parametrize("how", ["result", "error"])
def test_too_large_a_part_fails_its_chord(app, use_redis, make_worker, log, options, size, how):
    use_redis(*options)
    parts = [app.tasks["export"].s(how, size).set(ignore_result=True), app.tasks["add"].s(1, 2)]
    body_id = chord(parts, app.tasks["work"].si("body")).delay().id
    make_worker().drain()
    assert log.read() == []
    assert REASON in str(app.backend.get_result(body_id))


@pytest.mark.parametrize("is_lost", [False, True])
def test_a_failure_is_stored_without_arguments_that_are_too_large(
    app, clock, start_redis, make_worker, log, is_lost
):
    backend = start_redis("--maxmemory", "4mb", keep=False)
    app.conf.update(result_backend=backend.url, result_extended=True, strategies_lost_job_grace=1)
    work = app.tasks["work"]
    work.ignore_result = False
    work.apply_async(("x" * 2 * MB, int(is_lost)), task_id="large", link_error=work.si("errback"))
    if is_lost:
        first = make_worker()
        first.drain()
        first.die()
    make_worker().run_for(clock, 30)
    assert log.read()[1:] == ["errback"]
    assert ("WorkerLostError" if is_lost else REASON) in repr(app.backend.get_result("large"))


def test_an_errback_that_is_too_large_is_not_tried_for_ever(
    app, clock, redis, start_redis, make_worker, caplog
):
    app.send_task("unknown", link_error=app.signature("elsewhere", ["x" * 2 * MB]))
    small = start_redis("--maxmemory", "3mb", keep=False)
    app.conf.broker_write_url = small.url
    app._pool = app.amqp._producer_pool = None
    make_worker(strategies_unknown_task_grace=0).run_for(clock, 200, 2)
    assert REASON in caplog.text
    assert redis.client.keys("*:unreported") == []
    assert redis.client.zcard("strategies:{jobs}:failed") == 1


@pytest.mark.parametrize("how", ["result", "publish"])
@pytest.mark.parametrize(
    ("has_info", "size", "room"),
    [(True, 2 * MB, MB), (False, MB, MB), (True, 6 * MB, -MB), (False, 2 * MB, -MB)],
    ids=["nearly full", "nearly full without INFO", "full", "full without INFO"],
)
def test_a_write_waits_if_other_data_has_taken_its_room(
    app, use_redis, make_worker, waits, how, has_info, size, room
):
    server = use_redis()
    server.client.setrange("other data", 50 * MB, "x")
    job_id = app.tasks["export"].delay(how, size).id
    worker = make_worker()
    worker.run_sidecar()
    server.client.config_set("maxmemory", server.client.info("memory")["used_memory"] + room)
    if not has_info:
        server.client.execute_command("ACL SETUSER default -info")
    waits.end = lambda: server.client.delete("other data")
    worker.drain()
    assert (waits.count, app.backend.get_state(job_id)) == (40, "SUCCESS")


def test_a_large_result_outlasts_an_outage(app, use_redis, start_redis, make_worker, waits):
    backend = start_redis(keep=False)
    app.conf.result_backend = backend.url
    job_id = app.tasks["export"].delay("result", 2 * MB).id
    backend.stop()
    waits.end = backend.start
    make_worker().drain()
    assert app.backend.get_state(job_id) == "SUCCESS"


@pytest.mark.parametrize("pool", ["prefork", "gevent", "asyncio"])
def test_a_real_worker_frees_the_slot(app, start_redis, start_worker, send, log, pool):
    app.conf.result_backend = start_redis("--client-query-buffer-limit", "1mb", keep=False).url
    job_id = app.tasks["add"].delay("x" * MB, "x" * MB).id
    send("next")
    start_worker(pool=pool, wait=False)
    log.wait(1, 60)
    assert REASON in str(app.backend.get_result(job_id))
