"""The app of the samples, and the calls that leave a job in each state. A job's id is its name in the log."""

from __future__ import annotations

from contextlib import ExitStack, closing
from typing import Any
from unittest.mock import patch

from celery import Celery

from celery_strategies import Client, checkpoint, debounce, last_checkpoint, limit, setup, unique
from celery_strategies.testing.clock import KEY as CLOCK_KEY
from tests.support.clock import Clock
from tests.support.in_process import InProcessWorker
from tests.support.project import LOG, make_app
from tests.support.redis_server import RedisServer
from tests.support.waiting import sleep
from tests.system.layouts.storage import read_keys

#: In the past, so that a test which depends on the real time fails at once, and not in a month.
STARTED_AT = 1_700_000_000
#: Seconds for which the scheduled and the debounced job wait.
DELAY = 300


def configure(app: Celery, server: RedisServer) -> None:
    """Add settings and tasks to an app of the test project. The stored samples need these tasks for good."""
    app.conf.update(strategies_history=10, strategies_lease=10)
    setup(app, tenant=lambda job: None)

    def write(entry: str) -> None:
        server.client.rpush(LOG, entry)

    @app.task(name="limited", shared=False, acks_late=True, reject_on_worker_lost=True)
    @limit(to=1)
    def limited(name: str) -> None:
        write(name)
        sleep(1)

    @app.task(name="single", shared=False)
    @unique()
    def single(name: str) -> None:
        write(name)

    @app.task(name="debounced", shared=False)
    @debounce(DELAY)
    def debounced(name: str) -> None:
        write(name)

    @app.task(name="resumable", shared=False, resumable=True)
    def resumable(name: str) -> None:
        write(f"{name} from {last_checkpoint('the start')}")
        sleep(1)
        checkpoint("halfway", progress=0.5)


def make_ordered_app(server: RedisServer) -> Celery:
    """Return the app of the queue ``ordered``. One app cannot have both tenants and groups."""
    settings = {
        "broker_url": server.url,
        "task_default_queue": "ordered",
        "strategies_group_mode": "fifo",
        "strategies_group_key_header": "group_key",
        "strategies_lease": 10,
    }
    return make_app(server.url, settings)


def publish(
    app: Celery, name: str, task: str = "work", tenant: str = "acme", **options: Any
) -> str:
    """Publish a job, and return its id, or that of the job which it duplicates."""
    options.setdefault("task_id", name)
    headers = {"fair_key": tenant}
    return str(app.tasks[task].apply_async((name,), headers=headers, **options).id)


def _leave_jobs(app: Celery, client: Client, worker: InProcessWorker, clock: Clock) -> None:
    publish(app, "succeeded")
    publish(app, "failed", "fail")
    worker.run_for(clock, 130, interval=5)  # Until the statistics are compacted.

    publish(app, "reserved", "limited")
    publish(app, "throttled", "limited")
    publish(app, "yielded", "resumable", tenant="idle")
    publish(app, "scheduled", countdown=DELAY)
    publish(app, "debounced", "debounced")
    worker.drain()
    client.pause(tenant="idle")
    worker.run_for(clock, 5)
    [slot] = [slot for slot, request in worker.requests.items() if request.id == "yielded"]
    worker.finish(slot)

    publish(app, "paused", tenant="idle")
    publish(app, "unique", "single")
    publish(app, "cancelled")
    publish(app, "low", tenant="bolt", priority=9)
    publish(app, "bolt-1", tenant="bolt")
    publish(app, "bolt-2", tenant="bolt")
    clock.advance(2)
    worker.run_sidecar()
    client.cancel("cancelled")
    client.set_limit(queue="jobs", tenant="bolt", to=1)
    client.set_weight(3, queue="jobs", tenant="bolt")
    client.set_retention(max_jobs=77)
    publish(app, "revoked")
    clock.advance(1)
    worker.control("revoke", task_id="revoked")
    worker.die()

    # These stay in Kombu's lists.
    publish(app, "bolt-3", tenant="bolt")
    publish(app, "low-unclassified", tenant="bolt", priority=9)


def _leave_group(app: Celery, worker: InProcessWorker) -> None:
    for name in ("ordered-1", "ordered-2", "ordered-3"):
        app.tasks["late"].apply_async((name, 1), task_id=name, headers={"group_key": "order"})
    worker.drain()
    worker.die()


def create_sample(server: RedisServer) -> dict[str, Any]:
    """Fill an empty server, and return its keys and its time."""
    with ExitStack() as stack:
        stack.enter_context(patch("celery.app.amqp.anon_nodename", lambda: "producer@sample"))
        app = stack.enter_context(make_app(server.url, {"broker_url": server.url}))
        configure(app, server)
        clock = Clock(server.client)
        clock.advance(STARTED_AT - clock.time())
        stack.enter_context(clock.install(app))
        client = stack.enter_context(Client(app, actor="alice"))
        worker = stack.enter_context(closing(InProcessWorker(app, ["jobs"], slots=3)))
        _leave_jobs(app, client, worker, clock)
        app = stack.enter_context(make_ordered_app(server))
        _leave_group(app, stack.enter_context(closing(InProcessWorker(app, ["ordered"]))))
        keys = read_keys(server.url)
    del keys[LOG], keys[CLOCK_KEY]
    return {"time": clock.time(), "keys": keys}
