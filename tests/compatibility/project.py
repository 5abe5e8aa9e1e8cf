"""The project of both sides: tasks that do all that a task can do, and a record of what was heard of each.

What a task says, and which signals were sent for it, is in Redis in lists that are named by the task's id.
"""

from __future__ import annotations

import json
import os
import signal
import time
from collections.abc import Callable, Mapping
from typing import Any

import redis
from celery import Celery, Task, chain, group, signals
from celery.exceptions import Ignore, Reject, SoftTimeLimitExceeded
from celery.worker.request import Request

from tests.support.project import make_app as make_common_app

#: Seconds to the next try of a task, if it says so itself. With none, the next try begins before this one's end is
#: written.
SOON = 0.15
WORKER_SIGNALS = (
    *("celeryd_init", "celeryd_after_setup", "worker_init", "worker_ready"),
    *("worker_shutting_down", "worker_shutdown"),
)


def make_app(  # noqa: C901  # one task after the other
    log_url: str, settings: Mapping[str, Any], *, stock: bool = False
) -> Celery:
    """Return a new app with these tasks, beside those of all tests."""
    app = make_common_app(log_url, settings, stock=stock)
    client = redis.Redis.from_url(log_url, decode_responses=True)

    def task(**options: Any) -> Callable[[Any], Any]:
        """Register a task by the name of its function. It gets itself as its first argument."""
        return lambda function: app.task(
            bind=True, name=function.__name__, shared=False, **options
        )(function)

    def say(task: Task, value: Any) -> None:
        client.rpush(f"said:{task.request.id}", json.dumps(value))

    def runs(task: Task) -> int:
        """Return how often this job has begun, this time included."""
        return int(client.incr(f"runs:{task.request.id}"))  # type: ignore[arg-type]

    def wait_at(gate: str) -> str:
        """Wait until the test lets one through."""
        end = time.monotonic() + 40
        while not client.lpop(gate):
            assert time.monotonic() < end, f"nobody opened {gate}"
            time.sleep(0.02)
        return "held"

    # Plain

    @task()
    def noop(self: Task) -> None: ...

    @task()
    def plus(self: Task, x: int, y: int) -> int:
        return x + y

    @task()
    def total(self: Task, numbers: list[int]) -> int:
        return sum(numbers)

    @task()
    def echo(self: Task, *args: Any, **kwargs: Any) -> list[Any]:
        return [list(args), kwargs]

    @task()
    def wrong(self: Task, *args: Any) -> None:
        raise ValueError("as asked", *args)

    @task()
    def oddly_wrong(self: Task) -> None:
        class OddError(Exception):
            """An exception that cannot be pickled."""

        raise OddError(lambda: None)

    @task()
    def hold(self: Task, gate: str) -> str:
        """Run until the test opens *gate*."""
        say(self, "began")
        return wait_at(gate)

    @task(acks_late=True)
    def hold_late(self: Task, gate: str) -> str:
        say(self, ["began", bool(self.request.delivery_info["redelivered"])])
        return wait_at(gate)

    @task(track_started=True)
    def hold_tracked(self: Task, gate: str) -> str:
        say(self, "began")
        return wait_at(gate)

    @task()
    def hold_half_way(self: Task, gate: str) -> str:
        self.update_state(state="HALFWAY", meta={"done": 50})
        say(self, "began")
        return wait_at(gate)

    @task()
    def process(self: Task) -> int:
        return os.getpid()

    class ToldRequest(Request):
        """Writes down what Celery's worker tells it."""

        def tell(self, what: str) -> None:
            client.rpush(f"said:{self.id}", json.dumps(what))

        def on_accepted(self, *args: Any) -> None:
            self.tell("accepted")
            super().on_accepted(*args)

        def on_timeout(self, soft: bool, timeout: float) -> None:
            self.tell(f"timeout soft={soft} {timeout}")
            super().on_timeout(soft, timeout)

        def on_failure(self, *args: Any, **options: Any) -> None:
            self.tell("failure")
            super().on_failure(*args, **options)

        def on_success(self, *args: Any, **options: Any) -> None:
            self.tell("success")
            super().on_success(*args, **options)

    @task(Request=ToldRequest, time_limit=0.3)
    def has_its_own_request(self: Task, seconds: float) -> None:
        time.sleep(seconds)

    @task()
    def sleep(self: Task, seconds: float) -> str:
        time.sleep(seconds)
        return "not limited"

    @task()
    def sleep_by_command(self: Task, seconds: float) -> str:
        time.sleep(seconds)
        return "not limited"

    @task(typing=False)
    def two_arguments(self: Task, one: int, two: int) -> None: ...

    @task()
    def note(self: Task, name: str, value: Any) -> None:
        """Write to a list that the test has named."""
        client.rpush(name, value)

    # Results and events

    @task(ignore_result=True)
    def quiet(self: Task) -> int:
        return 1

    @task(ignore_result=True, store_errors_even_if_ignored=True)
    def quiet_but_for_errors(self: Task) -> None:
        raise ValueError("as asked")

    @task(send_events=False)
    def without_events(self: Task) -> int:
        return 1

    @task()
    def request_seen(self: Task) -> dict[str, Any]:
        """Return all that a task can see of its own request."""
        request = {
            name: value for name, value in vars(self.request).items() if name != "_protected"
        }
        return {
            name: value if isinstance(value, dict) else repr(value)
            for name, value in request.items()
        }

    @task()
    def stamps_seen(self: Task, *args: Any) -> list[Any]:
        return [sorted(self.request.stamped_headers), self.request.stamps]

    @task()
    def headers_seen(self: Task) -> Any:
        return self.request.headers

    @task()
    def ignored(self: Task) -> None:
        self.update_state(state="MINE", meta={"kept": True})
        raise Ignore

    # Workflows

    def run(name: str, *args: Any) -> Any:
        return app.tasks[name].s(*args)

    @task()
    def replaced(self: Task, x: int) -> None:
        raise self.replace(run("plus", x, 100))

    @task()
    def replaced_by_chain(self: Task, x: int) -> None:
        raise self.replace(chain(run("plus", x, 1), run("plus", 10)))

    @task()
    def replaced_by_group(self: Task, x: int) -> None:
        raise self.replace(group(run("plus", x, 1), run("plus", x, 2)))

    @task()
    def has_children(self: Task) -> int:
        run("plus", 1, 1).delay()
        group(run("plus", 2, 2), run("plus", 3, 3)).apply_async()
        return 0

    @task()
    def joins_its_chord(self: Task) -> int:
        self.add_to_chord(run("plus", 20, 20))
        return 1

    @task()
    def hears_of_errors(
        self: Task, request: Any, exc: Any = None, traceback: Any = None, to: str = ""
    ) -> None:
        """Write to the list *to* what an errback is given: the request, or only an id."""
        client.rpush(to, repr([type(request).__name__, repr(exc), bool(traceback)]))

    # Retries

    @task(max_retries=2)
    def retried(self: Task, times: int, countdown: float = SOON) -> int:
        say(self, self.request.retries)
        if self.request.retries < times:
            raise self.retry(countdown=countdown, exc=KeyError("again"))
        return int(self.request.retries)

    @task(max_retries=1)
    def retried_without_reason(self: Task) -> None:
        raise self.retry(countdown=SOON)

    @task(max_retries=3)
    def retried_with_others(self: Task, x: int, y: int = 0) -> int:
        if self.request.retries < 2:
            raise self.retry(args=[x + 1], kwargs={"y": y + 10}, countdown=SOON)
        return x + y

    @task(max_retries=2)
    def retried_on_the_side(self: Task) -> str:
        if not self.request.retries:
            self.retry(countdown=SOON, throw=False)
            return "first"
        return "second"

    @task(autoretry_for=(ValueError,), retry_kwargs={"max_retries": 2, "countdown": SOON})
    def retried_by_itself(self: Task, times: int) -> int:
        if self.request.retries < times:
            raise ValueError("as asked")
        return int(self.request.retries)

    @task(autoretry_for=(Exception,), dont_autoretry_for=(LookupError,), default_retry_delay=0)
    def retried_but_for(self: Task) -> None:
        raise LookupError("not this one")

    @task(autoretry_for=(ValueError,), retry_backoff=SOON, retry_backoff_max=1, retry_jitter=False)
    def retried_slower(self: Task) -> int:
        if self.request.retries < 1:
            raise ValueError("as asked")
        return int(self.request.retries)

    @task(max_retries=1)
    def retried_elsewhere(self: Task) -> str:
        if not self.request.retries:
            raise self.retry(queue="other", countdown=SOON)
        return str(self.request.delivery_info["routing_key"])

    # Limits

    @task(soft_time_limit=0.3)
    def soft_caught(self: Task, seconds: float) -> str:
        try:
            time.sleep(seconds)
        except SoftTimeLimitExceeded:
            return "caught"
        return "not limited"

    @task(soft_time_limit=0.3)
    def soft_uncaught(self: Task, seconds: float) -> str:
        time.sleep(seconds)
        return "not limited"

    @task(time_limit=0.3)
    def hard_limited(self: Task, seconds: float) -> str:
        time.sleep(seconds)
        return "not limited"

    @task(time_limit=0.8, acks_late=True, acks_on_failure_or_timeout=False)
    def hard_limited_late(self: Task, seconds: float) -> str:
        if runs(self) > 1:
            return "second time"
        time.sleep(seconds)
        return "not limited"

    @task()
    def rated_by_command(self: Task, name: str, value: Any) -> None:
        client.rpush(name, value)

    @task(rate_limit="10/s")
    def rated_by_its_author(self: Task, name: str, value: Any) -> None:
        client.rpush(name, value)

    # What becomes of the message

    @task(acks_late=True)
    def acked_late(self: Task) -> bool:
        return bool(self.request.delivery_info["redelivered"])

    @task(acks_late=True)
    def fails_late(self: Task) -> None:
        raise ValueError("as asked")

    @task(acks_late=True, acks_on_failure_or_timeout=False)
    def fails_late_and_is_kept(self: Task) -> None:
        raise ValueError("as asked")

    @task(acks_late=True)
    def rejected(self: Task, requeue: bool) -> str:
        say(self, bool(self.request.delivery_info["redelivered"]))
        if runs(self) == 1:
            raise Reject("as asked", requeue=requeue)
        return "second time"

    @task()
    def leaves(self: Task) -> None:
        raise SystemExit(3)

    @task()
    def killed(self: Task) -> None:
        os.kill(os.getpid(), signal.SIGKILL)

    @task(acks_late=True)
    def killed_late(self: Task) -> None:
        os.kill(os.getpid(), signal.SIGKILL)

    @task(acks_late=True, reject_on_worker_lost=True)
    def killed_once(self: Task) -> str:
        say(self, bool(self.request.delivery_info["redelivered"]))
        if runs(self) == 1:
            os.kill(os.getpid(), signal.SIGKILL)
        return "second time"

    return app


def record_signals(log_url: str) -> None:
    """Write down which signals were sent, by the id of their task. Those of the worker itself go to its log."""
    client = redis.Redis.from_url(log_url, decode_responses=True)

    def write(name: str, task_id: str | None) -> None:
        if task_id:
            client.rpush(f"signals:{task_id}", name)

    def connect(name: str, tell: Callable[..., tuple[str, str | None]]) -> None:
        getattr(signals, name).connect(lambda **given: write(*tell(**given)), weak=False)

    connect("task_received", lambda request, **_: ("received", request.id))
    connect("task_prerun", lambda task_id, **_: ("prerun", task_id))
    connect("task_postrun", lambda task_id, state, **_: (f"postrun {state}", task_id))
    connect("task_success", lambda sender, **_: ("success", sender.request.id))
    connect(
        "task_failure",
        lambda task_id, exception, **_: (f"failure {type(exception).__name__}", task_id),
    )
    connect("task_retry", lambda request, **_: ("retry", request.id))
    connect(
        "task_revoked",
        lambda request, terminated, expired, **_: (
            f"revoked terminated={bool(terminated)} expired={bool(expired)}",
            request.id,
        ),
    )
    connect("task_rejected", lambda message, **_: ("rejected", (message.headers or {}).get("id")))
    connect("task_unknown", lambda id, **_: ("unknown", id))  # noqa: A006  # as Celery names it
    connect("task_internal_error", lambda task_id, **_: ("internal error", task_id))
    for name in WORKER_SIGNALS:
        # Not to Redis: where a signal interrupts the hub of greenlets, nothing can wait.
        line = f"signal {name}\n".encode()
        getattr(signals, name).connect(lambda line=line, **_: os.write(2, line), weak=False)


if "TEST_PROJECT" in os.environ:
    given = json.loads(os.environ["TEST_PROJECT"])
    app = make_app(**given)
    app.set_current()
    record_signals(given["log_url"])
