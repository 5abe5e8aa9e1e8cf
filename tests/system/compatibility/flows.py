"""Tasks and workflows whose outcome must be the same on stock and strategies workers.

All flows run concurrently, so a task must never block on another task.
"""

from __future__ import annotations

from collections.abc import Callable
from datetime import datetime, timedelta, timezone
from typing import Any

from celery import chain, chord, current_app, group
from celery.canvas import StampingVisitor

from tests.system.compatibility.deployment import s
from tests.system.compatibility.project import TIME_LIMIT

PROCESSES = ("prefork",)


class Stamps(StampingVisitor):
    """Gives every signature the same stamps."""

    def __init__(self, **stamps: Any) -> None:
        self.stamps = stamps

    def on_signature(self, sig: Any, **headers: Any) -> dict[str, Any]:
        return {**self.stamps, "stamped_headers": list(self.stamps)}


def stamped(flow: Any, **stamps: Any) -> Any:
    """Return *flow* with stamps."""
    flow.stamp(Stamps(**(stamps or {"colour": "red"})))
    return flow


def plus(x: int, y: int | None = None, **options: Any) -> Any:
    return s("plus", x, **options) if y is None else s("plus", x, y, **options)


def linked(flow: Any, *links: Any) -> Any:
    """Attach callbacks to *flow* and return it."""
    for link in links:
        flow.link(link)
    return flow


def get_eta(seconds: float, hours: int = 0) -> datetime:
    """Return the time *seconds* from now, in the time zone *hours* ahead of UTC."""
    return datetime.now(timezone(timedelta(hours=hours))) + timedelta(seconds=seconds)


#: Signature factories by name. Each is called with its deployment's app as the current app.
FLOWS: dict[str, Callable[[], Any]] = {
    # Workflows
    "one task": lambda: plus(2, 3),
    "a chain": lambda: chain(plus(1, 1), plus(2), plus(3)),
    "a chain of immutable signatures": lambda: chain(plus(1, 1), plus(5, 5, immutable=True)),
    "a chain that breaks": lambda: chain(plus(1, 1), s("raise_error"), plus(1)),
    "a group": lambda: group(plus(i, i) for i in range(4)),
    "a group in a group": lambda: group(plus(0, 0), group(plus(1, 1), plus(2, 2))),
    "a group with a failure": lambda: group(plus(1, 1), s("raise_error"), plus(2, 2)),
    "a group of chains": lambda: group(chain(plus(i, i), plus(10)) for i in range(2)),
    "a group after a group": lambda: chain(
        group(plus(1, 1), plus(2, 2)), group(s("total"), s("total"))
    ),
    "a chord": lambda: chord([plus(i, i) for i in range(4)], s("total")),
    "a chord of one": lambda: chord([plus(1, 1)], s("total")),
    "a chord with a failure": lambda: chord([plus(1, 1), s("raise_error")], s("total")),
    "a chord in a chain": lambda: chain(plus(1, 1), group(plus(1), plus(2)), s("total"), plus(100)),
    "a chord whose body is a chain": lambda: chord(
        [plus(i, i) for i in range(3)], chain(s("total"), plus(1))
    ),
    # The outer one has no other member, which could be the last to end.
    "a chord in a chord": lambda: chord([chord([plus(1, 1), plus(2, 2)], s("total"))], s("total")),
    "a map": lambda: current_app.tasks["total"].map([[1, 2], [3], []]),
    "a starmap": lambda: current_app.tasks["plus"].starmap([(1, 2), (3, 4)]),
    "chunks": lambda: current_app.tasks["plus"].chunks([(i, i) for i in range(7)], 3),
    "chunks as a group, one after the other": lambda: (
        current_app.tasks["plus"]
        .chunks([(i, i) for i in range(5)], 2)
        .group()
        .skew(start=0, stop=0.2, step=0.1)
    ),
    "a task that replaces itself": lambda: s("replaced", 1),
    "a task that replaces itself in a chain": lambda: chain(plus(1, 1), s("replaced"), plus(7)),
    "a task replaced by a chain": lambda: chain(s("replaced_by_chain", 1), plus(7)),
    "a task replaced by a group": lambda: chain(s("replaced_by_group", 1), s("total")),
    "children of a task": lambda: s("has_children"),
    "links": lambda: linked(plus(1, 1), plus(10), plus(5, 5, immutable=True)),
    "links of a failure": lambda: linked(s("raise_error"), plus(10)),
    "an errback that is a task": lambda: s("raise_error").on_error(plus(1, 1, immutable=True)),
    "stamps on a task": lambda: stamped(s("get_stamps"), colour="red", shades=["a", "b"]),
    "stamps on a workflow": lambda: stamped(chain(group(plus(1, 1), plus(2, 2)), s("get_stamps"))),
    "stamps on a callback": lambda: stamped(linked(plus(1, 1), s("get_stamps"))),
    "stamps of a retry": lambda: stamped(s("retried", 1)),
    "headers": lambda: s("get_headers", headers={"mine": [1, {"two": 3}]}),
    # Retries
    "retried and done": lambda: s("retried", 2),
    "retried once too often": lambda: s("retried", 3),
    "retried without a reason": lambda: s("retried_without_reason"),
    "retried with other arguments": lambda: s("retried_with_new_arguments", 1),
    "retried and still returning": lambda: s("retried_without_throw"),
    "retried automatically": lambda: s("autoretry", 2),
    "retried automatically once too often": lambda: s("autoretry", 3),
    "not retried for this error": lambda: s("autoretry_excluded"),
    "retried with a backoff": lambda: s("autoretry_with_backoff"),
    "retried on another queue": lambda: s("retried_on_other_queue"),
    # Results
    "a value": lambda: s("echo", 1, None, "é\u0000", [1.5, {"a": [True]}]),
    "a failure": lambda: s("raise_error", "some", "arguments"),
    "a failure that cannot be pickled": lambda: s("raise_unpicklable"),
    "too few arguments": lambda: s("two_arguments", 1),
    "an ignored result": lambda: s("ignore_result"),
    "an ignored result of the call": lambda: plus(1, 1, ignore_result=True),
    "a kept error of an ignored result": lambda: s("store_only_errors"),
    "a task that ignores itself": lambda: s("ignored"),
    "a task without events": lambda: s("without_events"),
    "request attributes": lambda: s("get_request"),
    "request attributes with every option": lambda: s(
        "get_request",
        priority=5,
        expires=600,
        time_limit=60,
        soft_time_limit=50,
        headers={"mine": 1},
        shadow="shadow",
        queue="other",
    ),
    # Acknowledgement and rejection
    "acknowledged late": lambda: s("acked_late"),
    "acknowledged late after a failure": lambda: s("fails_late"),
    "not acknowledged after a failure": lambda: s("fails_late_and_is_kept"),
    "rejected": lambda: s("rejected", False),
    "rejected and requeued": lambda: s("rejected", True),
    "an unknown task": lambda: s("no.such.task"),
    # Time
    "expired on arrival": lambda: s("noop", expires=-10),
    "not expired yet": lambda: s("noop", expires=60),
    "expired before its ETA": lambda: s("noop", countdown=0.6, expires=0.3),
    "a countdown": lambda: s("get_request", countdown=0.4),
    "a countdown in a chain": lambda: chain(plus(1, 1), plus(1, countdown=0.3)),
    "an ETA in the past": lambda: s("get_request", eta=get_eta(-3600)),
    "an ETA of another time zone": lambda: s("noop", eta=get_eta(0.4, hours=5)),
    "a soft limit that is caught": lambda: s("soft_caught"),
    "a soft limit that is not caught": lambda: s("soft_uncaught"),
    "a soft limit that is not reached": lambda: s("noop", soft_time_limit=30),
    "a soft limit of the call": lambda: s("exceed", "soft", soft_time_limit=TIME_LIMIT),
    "a hard limit": lambda: s("hard_limited"),
    "a hard limit of the call": lambda: s("exceed", "hard", time_limit=TIME_LIMIT),
    "a hard limit and a late acknowledgement": lambda: s("hard_limited_late"),
}

#: Flows that apply only to the prefork pool.
PROCESS_FLOWS: dict[str, Callable[[], Any]] = {
    "its process is killed": lambda: s("killed"),
    "its process is killed before a late acknowledgement": lambda: s("killed_late"),
    "its process is killed and it is requeued": lambda: s("killed_once"),
    "its process is killed and it is retried": lambda: s("killed_and_retried"),
    "a task that calls sys.exit()": lambda: s("call_exit"),
}
