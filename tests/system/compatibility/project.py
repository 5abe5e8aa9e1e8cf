"""The project that both deployments run: tasks that exercise Celery's features, and a signal recorder.

Gates and task output are files in the worker's directory, so a task that waits to be terminated does no socket I/O.
If a greenlet is killed while its socket is readable, eventlet still delivers that wakeup, which breaks the greenlet's
next blocking call: here, the one that records ``task_postrun``.
"""

from __future__ import annotations

import json
import os
import signal
import time
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

import redis
from celery import Celery, Task, chain, group, signals
from celery.exceptions import Ignore, Reject, SoftTimeLimitExceeded
from celery.worker.control import control_command
from celery.worker.request import Request

from tests.support.project import make_app as make_common_app
from tests.support.waiting import wait_until

#: In seconds.
RETRY_DELAY = 0.15
TIME_LIMIT = 1.5
#: The pools that enforce each kind of time limit.
ENFORCING_POOLS = {"soft": ("prefork",), "hard": ("prefork", "gevent")}
WORKER_SIGNALS = (
    *("celeryd_init", "celeryd_after_setup", "worker_init", "worker_ready"),
    *("worker_shutting_down", "worker_shutdown"),
)


def make_app(  # noqa: C901  # Each nested task counts as a branch.
    log_url: str, settings: Mapping[str, Any], *, stock: bool = False
) -> Celery:
    """Return a new app with these tasks in addition to the common ones."""
    app = make_common_app(log_url, settings, stock=stock)
    client = redis.Redis.from_url(log_url, decode_responses=True)

    def task(**options: Any) -> Callable[[Any], Any]:
        """Register a bound task under its function's name."""
        return lambda function: app.task(
            bind=True, name=function.__name__, shared=False, **options
        )(function)

    def record(task_id: str, value: Any) -> None:
        with Path(f"{task_id}.output").open("a") as file:
            file.write(f"{json.dumps(value)}\n")

    def count_attempt(task: Task) -> int:
        """Count this attempt and return the job's number of attempts."""
        return int(client.incr(f"runs:{task.request.id}"))  # type: ignore[arg-type]

    def wait_for_gate(gate: str) -> str:
        """Block until the test opens *gate*."""
        deadline = time.monotonic() + 40
        while not Path(gate).exists():
            assert time.monotonic() < deadline, f"{gate} was never opened"
            time.sleep(0.02)
        return "held"

    def exceed_time_limit(kind: str) -> str:
        """Sleep past ``TIME_LIMIT``. A pool that should interrupt the task gets ample time to do so."""
        is_enforced = settings["pool_under_test"] in ENFORCING_POOLS[kind]
        time.sleep(30 if is_enforced else TIME_LIMIT + 0.3)
        return "not limited"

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
    def raise_error(self: Task, *args: Any) -> None:
        raise ValueError("as asked", *args)

    @task()
    def raise_unpicklable(self: Task) -> None:
        class UnpicklableError(Exception):
            """An exception that cannot be pickled."""

        raise UnpicklableError(lambda: None)

    @task()
    def hold(self: Task, gate: str) -> str:
        """Run until the test opens *gate*."""
        record(self.request.id, "began")
        return wait_for_gate(gate)

    @task(acks_late=True)
    def hold_late(self: Task, gate: str) -> str:
        record(self.request.id, ["began", bool(self.request.delivery_info["redelivered"])])
        return wait_for_gate(gate)

    @task(track_started=True)
    def hold_tracked(self: Task, gate: str) -> str:
        record(self.request.id, "began")
        return wait_for_gate(gate)

    @task()
    def hold_half_way(self: Task, gate: str) -> str:
        self.update_state(state="HALFWAY", meta={"done": 50})
        record(self.request.id, "began")
        return wait_for_gate(gate)

    @task()
    def get_pid(self: Task) -> int:
        return os.getpid()

    class RecordingRequest(Request):
        """A request class that records which of its hooks are called."""

        def on_accepted(self, *args: Any) -> None:
            record(self.id, "accepted")
            super().on_accepted(*args)

        def on_timeout(self, soft: bool, timeout: float) -> None:
            record(self.id, f"timeout soft={soft} {timeout}")
            super().on_timeout(soft, timeout)

        def on_failure(self, *args: Any, **options: Any) -> None:
            record(self.id, "failure")
            super().on_failure(*args, **options)

        def on_success(self, *args: Any, **options: Any) -> None:
            record(self.id, "success")
            super().on_success(*args, **options)

    @task(Request=RecordingRequest)
    def custom_request(self: Task) -> None:
        if any(self.request.timelimit):
            exceed_time_limit("hard")

    @task()
    def exceed(self: Task, kind: str) -> str:
        return exceed_time_limit(kind)

    @task()
    def sleep_by_command(self: Task, seconds: float) -> str:
        time.sleep(seconds)
        return "not limited"

    @task(typing=False)
    def two_arguments(self: Task, one: int, two: int) -> None: ...

    @task()
    def note(self: Task, name: str, value: Any) -> None:
        """Append *value* to the Redis list *name*."""
        client.rpush(name, value)

    # Results and events

    @task(ignore_result=True)
    def ignore_result(self: Task) -> int:
        return 1

    @task(ignore_result=True, store_errors_even_if_ignored=True)
    def store_only_errors(self: Task) -> None:
        raise ValueError("as asked")

    @task(send_events=False)
    def without_events(self: Task) -> int:
        return 1

    @task()
    def get_request(self: Task) -> dict[str, Any]:
        """Return the attributes of the task's request."""
        request = {
            name: value for name, value in vars(self.request).items() if name != "_protected"
        }
        return {
            name: value if isinstance(value, dict) else repr(value)
            for name, value in request.items()
        }

    @task()
    def get_stamps(self: Task, *args: Any) -> list[Any]:
        return [sorted(self.request.stamped_headers), self.request.stamps]

    @task()
    def get_headers(self: Task) -> Any:
        return self.request.headers

    @task()
    def ignored(self: Task) -> None:
        self.update_state(state="MINE", meta={"kept": True})
        raise Ignore

    # Workflows

    def signature(name: str, *args: Any) -> Any:
        return app.tasks[name].s(*args)

    @task()
    def replaced(self: Task, x: int) -> None:
        raise self.replace(signature("plus", x, 100))

    @task()
    def replaced_by_chain(self: Task, x: int) -> None:
        raise self.replace(chain(signature("plus", x, 1), signature("plus", 10)))

    @task()
    def replaced_by_group(self: Task, x: int) -> None:
        raise self.replace(group(signature("plus", x, 1), signature("plus", x, 2)))

    @task()
    def has_children(self: Task) -> int:
        signature("plus", 1, 1).delay()
        group(signature("plus", 2, 2), signature("plus", 3, 3)).apply_async()
        return 0

    @task()
    def joins_its_chord(self: Task) -> int:
        self.add_to_chord(signature("plus", 20, 20))
        return 1

    @task()
    def record_error(
        self: Task, request: Any, exc: Any = None, traceback: Any = None, to: str = ""
    ) -> None:
        """Append an errback's arguments to the Redis list *to*."""
        client.rpush(to, repr([type(request).__name__, repr(exc), bool(traceback)]))

    # Retries

    @task(max_retries=2)
    def retried(self: Task, times: int, countdown: float = RETRY_DELAY) -> int:
        record(self.request.id, self.request.retries)
        if self.request.retries < times:
            raise self.retry(countdown=countdown, exc=KeyError("again"))
        return int(self.request.retries)

    @task(max_retries=1)
    def retried_without_reason(self: Task) -> None:
        raise self.retry(countdown=RETRY_DELAY)

    @task(max_retries=3)
    def retried_with_new_arguments(self: Task, x: int, y: int = 0) -> int:
        if self.request.retries < 2:
            raise self.retry(args=[x + 1], kwargs={"y": y + 10}, countdown=RETRY_DELAY)
        return x + y

    @task(max_retries=2)
    def retried_without_throw(self: Task) -> str:
        if not self.request.retries:
            self.retry(countdown=RETRY_DELAY, throw=False)
            return "first"
        return "second"

    @task(autoretry_for=(ValueError,), retry_kwargs={"max_retries": 2, "countdown": RETRY_DELAY})
    def autoretry(self: Task, times: int) -> int:
        if self.request.retries < times:
            raise ValueError("as asked")
        return int(self.request.retries)

    @task(autoretry_for=(Exception,), dont_autoretry_for=(LookupError,), default_retry_delay=0)
    def autoretry_excluded(self: Task) -> None:
        raise LookupError("not this one")

    @task(
        autoretry_for=(ValueError,),
        retry_backoff=RETRY_DELAY,
        retry_backoff_max=1,
        retry_jitter=False,
    )
    def autoretry_with_backoff(self: Task) -> int:
        if self.request.retries < 1:
            raise ValueError("as asked")
        return int(self.request.retries)

    @task(max_retries=1)
    def retried_on_other_queue(self: Task) -> str:
        if not self.request.retries:
            raise self.retry(queue="other", countdown=RETRY_DELAY)
        return str(self.request.delivery_info["routing_key"])

    # Limits

    @task(soft_time_limit=TIME_LIMIT)
    def soft_caught(self: Task) -> str:
        try:
            return exceed_time_limit("soft")
        except SoftTimeLimitExceeded:
            return "caught"

    @task(soft_time_limit=TIME_LIMIT)
    def soft_uncaught(self: Task) -> str:
        return exceed_time_limit("soft")

    @task(time_limit=TIME_LIMIT)
    def hard_limited(self: Task) -> str:
        return exceed_time_limit("hard")

    @task(time_limit=TIME_LIMIT, acks_late=True, acks_on_failure_or_timeout=False)
    def hard_limited_late(self: Task) -> str:
        if count_attempt(self) == 1:
            return exceed_time_limit("hard")
        # Celery requeues the job before it stores the first attempt's failure.
        wait_until(lambda: self.backend.get_state(self.request.id) == "FAILURE")
        return "second time"

    @task()
    def rated_by_command(self: Task, name: str, value: Any) -> None:
        client.rpush(name, value)

    @task(rate_limit="10/s")
    def rated_by_decorator(self: Task, name: str, value: Any) -> None:
        client.rpush(name, value)

    # Acknowledgement and rejection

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
        record(self.request.id, bool(self.request.delivery_info["redelivered"]))
        if count_attempt(self) == 1:
            raise Reject("as asked", requeue=requeue)
        return "second time"

    @task()
    def call_exit(self: Task) -> None:
        raise SystemExit(3)

    @task()
    def killed(self: Task) -> None:
        os.kill(os.getpid(), signal.SIGKILL)

    @task(retry_on_worker_lost=True, default_retry_delay=RETRY_DELAY)
    def killed_and_retried(self: Task) -> str:
        if not self.request.retries:
            os.kill(os.getpid(), signal.SIGKILL)
        return "second time"

    @task(acks_late=True)
    def killed_late(self: Task) -> None:
        os.kill(os.getpid(), signal.SIGKILL)

    @task(acks_late=True, reject_on_worker_lost=True)
    def killed_once(self: Task) -> str:
        record(self.request.id, bool(self.request.delivery_info["redelivered"]))
        if count_attempt(self) == 1:
            os.kill(os.getpid(), signal.SIGKILL)
        return "second time"

    return app


def record_signals(log_url: str) -> None:
    """Record task signals in a Redis list for each task ID, and worker signals in the log."""
    client = redis.Redis.from_url(log_url, decode_responses=True)

    def write(name: str, task_id: str | None) -> None:
        if task_id:
            client.rpush(f"signals:{task_id}", name)

    def connect(name: str, describe: Callable[..., tuple[str, str | None]]) -> None:
        getattr(signals, name).connect(lambda **kwargs: write(*describe(**kwargs)), weak=False)

    @signals.task_prerun.connect(weak=False)
    def wait_for_earlier_attempts(task: Task, task_id: str, **_: Any) -> None:
        """Keep a retry from finishing first, in which case the earlier attempt would overwrite its state."""

        def count_finished() -> int:
            names = client.lrange(f"signals:{task_id}", 0, -1)
            # A killed attempt ends with the signal that the main process sends.
            end = "retry" if task.name == "killed_and_retried" else "postrun"
            return sum(end in name for name in names)

        wait_until(lambda: not task.request.retries or count_finished() >= task.request.retries)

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
        # These may fire in a signal handler on the greenlet hub, where blocking on Redis is not allowed.
        line = f"signal {name}\n".encode()
        getattr(signals, name).connect(lambda line=line, **_: os.write(2, line), weak=False)


if "TEST_PROJECT" in os.environ:
    kwargs = json.loads(os.environ["TEST_PROJECT"])
    app = make_app(**kwargs)
    app.set_current()
    record_signals(kwargs["log_url"])
    control_command(name="raise_sigquit")(lambda _: signal.raise_signal(signal.SIGQUIT))
