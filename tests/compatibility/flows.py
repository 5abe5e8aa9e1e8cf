"""Tasks and workflows that are published and left alone. What becomes of them must be the same on both sides.

They all run at once: none may need a slot while it keeps one.
"""

from __future__ import annotations

from collections.abc import Callable
from datetime import datetime, timedelta, timezone
from typing import Any

from celery import chain, chord, current_app, group
from celery.canvas import StampingVisitor

from tests.compatibility.side import s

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
    """Return *flow* with tasks that get its result."""
    for link in links:
        flow.link(link)
    return flow


def later(seconds: float, hours: int = 0) -> datetime:
    """Return a time in so many seconds, as a clock says that is so many hours ahead."""
    return datetime.now(timezone(timedelta(hours=hours))) + timedelta(seconds=seconds)


#: By name, what is published. Each is called in a thread whose current app is that of its side.
FLOWS: dict[str, Callable[[], Any]] = {
    # Workflows
    "one task": lambda: plus(2, 3),
    "a chain": lambda: chain(plus(1, 1), plus(2), plus(3)),
    "a chain of immutable signatures": lambda: chain(plus(1, 1), plus(5, 5, immutable=True)),
    "a chain that breaks": lambda: chain(plus(1, 1), s("wrong"), plus(1)),
    "a group": lambda: group(plus(i, i) for i in range(4)),
    "a group in a group": lambda: group(plus(0, 0), group(plus(1, 1), plus(2, 2))),
    "a group with a failure": lambda: group(plus(1, 1), s("wrong"), plus(2, 2)),
    "a group of chains": lambda: group(chain(plus(i, i), plus(10)) for i in range(2)),
    "a group after a group": lambda: chain(
        group(plus(1, 1), plus(2, 2)), group(s("total"), s("total"))
    ),
    "a chord": lambda: chord([plus(i, i) for i in range(4)], s("total")),
    "a chord of one": lambda: chord([plus(1, 1)], s("total")),
    "a chord with a failure": lambda: chord([plus(1, 1), s("wrong")], s("total")),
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
    "links of a failure": lambda: linked(s("wrong"), plus(10)),
    "an errback that is a task": lambda: s("wrong").on_error(plus(1, 1, immutable=True)),
    "stamps on a task": lambda: stamped(s("stamps_seen"), colour="red", shades=["a", "b"]),
    "stamps on a workflow": lambda: stamped(chain(group(plus(1, 1), plus(2, 2)), s("stamps_seen"))),
    "stamps on a callback": lambda: stamped(linked(plus(1, 1), s("stamps_seen"))),
    "stamps of a retry": lambda: stamped(s("retried", 1)),
    "headers": lambda: s("headers_seen", headers={"mine": [1, {"two": 3}]}),
    # Retries
    "retried and done": lambda: s("retried", 2),
    "retried once too often": lambda: s("retried", 3),
    "retried without a reason": lambda: s("retried_without_reason"),
    "retried with other arguments": lambda: s("retried_with_others", 1),
    "retried and still returning": lambda: s("retried_on_the_side"),
    "retried by itself": lambda: s("retried_by_itself", 2),
    "retried by itself once too often": lambda: s("retried_by_itself", 3),
    "not retried for this error": lambda: s("retried_but_for"),
    "retried with a backoff": lambda: s("retried_slower"),
    "retried on another queue": lambda: s("retried_elsewhere"),
    # Results
    "a value": lambda: s("echo", 1, None, "é\u0000", [1.5, {"a": [True]}]),
    "a failure": lambda: s("wrong", "some", "arguments"),
    "a failure that cannot be pickled": lambda: s("oddly_wrong"),
    "too few arguments": lambda: s("two_arguments", 1),
    "an ignored result": lambda: s("quiet"),
    "an ignored result of the call": lambda: plus(1, 1, ignore_result=True),
    "a kept error of an ignored result": lambda: s("quiet_but_for_errors"),
    "a task that ignores itself": lambda: s("ignored"),
    "a task without events": lambda: s("without_events"),
    "what a task sees of itself": lambda: s("request_seen"),
    "what a task sees of every option": lambda: s(
        "request_seen",
        priority=5,
        expires=600,
        time_limit=60,
        soft_time_limit=50,
        headers={"mine": 1},
        shadow="shadow",
        queue="other",
    ),
    # What becomes of the message
    "acknowledged late": lambda: s("acked_late"),
    "acknowledged late after a failure": lambda: s("fails_late"),
    "not acknowledged after a failure": lambda: s("fails_late_and_is_kept"),
    "rejected": lambda: s("rejected", False),
    "rejected and requeued": lambda: s("rejected", True),
    "an unknown task": lambda: s("no.such.task"),
    # Time
    "expired when it comes": lambda: s("noop", expires=-10),
    "not expired yet": lambda: s("noop", expires=60),
    "expired before its ETA": lambda: s("noop", countdown=0.6, expires=0.3),
    "a countdown": lambda: s("request_seen", countdown=0.4),
    "a countdown in a chain": lambda: chain(plus(1, 1), plus(1, countdown=0.3)),
    "an ETA that is over": lambda: s("request_seen", eta=later(-3600)),
    "an ETA of another time zone": lambda: s("noop", eta=later(0.4, hours=5)),
    "a soft limit that is caught": lambda: s("soft_caught", 0.6),
    "a soft limit that is not caught": lambda: s("soft_uncaught", 0.6),
    "a soft limit that is kept": lambda: s("soft_uncaught", 0.0),
    "a soft limit of the call": lambda: s("sleep", 0.6, soft_time_limit=0.3),
    "a hard limit": lambda: s("hard_limited", 1.2),
    "a hard limit of the call": lambda: s("sleep", 1.2, time_limit=0.3),
    "a hard limit and a late acknowledgement": lambda: s("hard_limited_late", 1.5),
}

#: The same, for pools whose slots are processes of their own.
PROCESS_FLOWS: dict[str, Callable[[], Any]] = {
    "its process is killed": lambda: s("killed"),
    "its process is killed before a late acknowledgement": lambda: s("killed_late"),
    "its process is killed and it is requeued": lambda: s("killed_once"),
    "a task that calls sys.exit()": lambda: s("leaves"),
}
