"""Give a job that runs through ``Task.apply()``, as with ``task_always_eager``, the headers that a published one has.

Such a job never reaches the task sender. ``tests/publishing/test_eager.py`` checks the wrapped methods.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from dataclasses import dataclass, field
from functools import wraps
from typing import Any

from celery import Celery, Task, canvas, uuid
from celery.app.amqp import task_message
from celery.app.routes import MapRoute, Router
from celery.exceptions import QueueNotFound
from kombu.utils.functional import maybe_list

from celery_strategies.publishing.backlog_limit.runs import count_eager_run
from celery_strategies.publishing.blocks import HiddenBlocks
from celery_strategies.publishing.declarations import check_task
from celery_strategies.publishing.errbacks import PARENT_OPTION
from celery_strategies.publishing.options import select_custom_options
from celery_strategies.publishing.parents import JobScope, ParentJob, begin_function
from celery_strategies.publishing.sender import StrategiesSender, log_unused_block
from celery_strategies.publishing.tenant import Headers, get_header_specs
from celery_strategies.publishing.validation import load_producer_settings
from celery_strategies.publishing.wrappers import read_signature
from celery_strategies.settings import Settings
from celery_strategies.upstream.app import unwrap_app


@dataclass
class _Canvas:
    """A chain or chord that is being applied.

    On a worker, each step publishes the next, which inherits its tenant. In eager mode the caller applies all steps.
    """

    #: The headers from which the current step inherits, by tenant, and those of its jobs that have run.
    inherited: dict[object, Headers]
    ended: dict[object, Headers] = field(default_factory=dict)
    #: Set if the current step is a group, whose members do not inherit from each other.
    group_id: object = None
    #: The custom options of the chords around the current step. Celery passes them on only if it publishes a chord.
    options: dict[str, Any] = field(default_factory=dict)

    def advance(self, group_id: object = None) -> dict[object, Headers]:
        """Begin the next step, or the next member of a group, and return what it inherits: at most one entry."""
        if group_id is None or group_id != self.group_id:
            self.inherited = self.ended if len(self.ended) == 1 else self.inherited
            self.ended = {}
            self.group_id = group_id
        return self.inherited


_current_canvas: ContextVar[_Canvas | None] = ContextVar("eager_canvas", default=None)


@contextmanager
def _enter(current: _Canvas | None) -> Iterator[None]:
    """Set the current canvas inside the block."""
    token = _current_canvas.set(current)
    try:
        yield
    finally:
        _current_canvas.reset(token)


def wrap_canvas_apply(apply: Callable[..., object]) -> Callable[..., object]:
    """Return an ``apply`` whose steps can inherit from each other."""

    @wraps(apply)
    def apply_steps(signature: Any, /, *args: object, **options: object) -> object:
        outer = _current_canvas.get() or _Canvas({})
        # Celery does not use this option in eager mode. Passed on, it would make the steps look like a group.
        current = _Canvas(outer.advance(options.pop("group_id", None)), options=outer.options)
        if signature.subtask_type == "chord":
            current.options = (
                select_custom_options({**signature.options, **options}) | outer.options
            )
        with _enter(current):
            result = apply(signature, *args, **options)
        outer.ended |= current.ended
        return result

    return apply_steps


def wrap_task_apply(apply: Callable[..., object]) -> Callable[..., object]:
    """Return a ``Task.apply`` that adds the tenant and the group. Without those, it changes no argument."""
    positional = list(read_signature(apply, follow_wrapped=True).parameters)[1:]

    @wraps(apply)
    def apply_with_headers(task: Task, /, *args: object, **options: Any) -> object:
        check_task(task)
        app = unwrap_app(task.app)
        settings = load_producer_settings(app.conf)
        current = _current_canvas.get() or _Canvas({})
        if not settings.fair_share:
            log_unused_block(settings, task.name, options)
        if not get_header_specs(settings):
            return apply(task, *args, **options)
        options.update(zip(positional, args, strict=False))
        parent = next(iter(current.advance(options.get("group_id")).values()), None)
        _add_headers(app, task, settings, options, parent, current.options)
        headers = {settings.tenant_header: None, **options["headers"]}
        current.ended[headers[settings.tenant_header]] = headers
        # What the job itself calls is not a step.
        scope = JobScope(ParentJob(app, options["headers"]))
        with _enter(None), HiddenBlocks(), count_eager_run(task, options), scope:
            if not options.get("link"):  # Celery would call those in this scope.
                begin_function(task)
            return apply(task, **options)

    return apply_with_headers


def _add_headers(
    app: Celery,
    task: Task,
    settings: Settings,
    options: dict[str, Any],
    parent: Headers | None,
    chord_options: dict[str, Any],
) -> None:
    """Add the headers to the arguments of ``apply``, by describing the call to the sender as a message."""
    args = options.get("args") or ()
    kwargs = options.get("kwargs") or {}
    options["task_id"] = options.get("task_id") or uuid()
    routed: dict[str, Any] = {
        name: options.get(name, getattr(task, name, None))
        for name in ("queue", "exchange", "routing_key", "priority")
    }
    # Celery does not route an eager job. So no router of the app is called, and an unknown queue is no error. A router
    # may read a database that a test does not have.
    tables = [route for route in app.amqp.routes if isinstance(route, MapRoute)]
    with suppress(QueueNotFound):
        routed = Router(tables, app.amqp.queues, app=app).route(dict(routed), task.name)
    if isinstance(routed.get("queue"), str):
        del routed["queue"]
    routed |= select_custom_options(options) | chord_options
    routed |= {"headers": options.get("headers"), PARENT_OPTION: parent}
    links = {"callbacks": "link", "errbacks": "link_error"}
    embed = {key: maybe_list(options.get(name)) for key, name in links.items()}
    fields = {"id": options["task_id"], "retries": options.get("retries")}
    message = task_message(fields, {}, (args, kwargs, embed), None)
    sender = StrategiesSender(app, settings, send=lambda: None)
    sender.prepare(task.name, message, routed)
    options["headers"] = routed["headers"]
    for key, name in links.items():
        if embed[key]:
            options[name] = [canvas.maybe_signature(signature, app) for signature in embed[key]]
