"""Give a job that runs through ``Task.apply()``, as with ``task_always_eager``, the headers that a published one has.

Such a job never reaches the task sender. ``tests/publishing/test_eager.py`` checks the wrapped methods.
"""

from __future__ import annotations

import inspect
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from dataclasses import dataclass
from functools import wraps
from typing import Any

from celery import Task, canvas, uuid
from celery.app.amqp import task_message
from celery.exceptions import QueueNotFound
from kombu.utils.functional import maybe_list

from celery_strategies.publishing.sender import StrategiesSender, report_unused_block
from celery_strategies.publishing.tenant import Headers, get_header_specs
from celery_strategies.publishing.validation import load_producer_settings
from celery_strategies.settings import Settings
from celery_strategies.upstream import task_stack


@dataclass
class _Canvas:
    """A chain, chord or group that is being applied.

    On a worker, each step publishes the next, which inherits its tenant. In eager mode the caller applies all steps.
    """

    is_sequence: bool
    #: The headers from which the next job inherits, and those of the job that has run last.
    inherited: Headers | None
    last: Headers | None = None

    def record(self, headers: Headers | None) -> None:
        """Note the headers of a step that has run."""
        self.last = headers
        if self.is_sequence:
            self.inherited = headers


_current_canvas: ContextVar[_Canvas | None] = ContextVar("eager_canvas", default=None)


@contextmanager
def _enter(current: _Canvas | None) -> Iterator[None]:
    """Set the current canvas inside the block."""
    token = _current_canvas.set(current)
    try:
        yield
    finally:
        _current_canvas.reset(token)


def wrap_canvas_apply(
    apply: Callable[..., object], *, is_sequence: bool = True
) -> Callable[..., object]:
    """Return an ``apply`` whose steps can inherit from each other."""

    @wraps(apply)
    def apply_steps(*args: object, **kwargs: object) -> object:
        outer = _current_canvas.get()
        current = _Canvas(is_sequence, outer.inherited if outer else None)
        with _enter(current):
            result = apply(*args, **kwargs)
        if outer and current.last is not None:
            outer.record(current.last)
        return result

    return apply_steps


def wrap_group_apply(apply: Callable[..., object]) -> Callable[..., object]:
    """Return an ``apply`` whose members inherit from the step before the group, and not from each other."""
    return wrap_canvas_apply(apply, is_sequence=False)


def wrap_task_apply(apply: Callable[..., object]) -> Callable[..., object]:
    """Return a ``Task.apply`` that adds the tenant and the group. Without those, it changes no argument."""
    positional = list(inspect.signature(apply).parameters)[1:]

    @wraps(apply)
    def apply_with_headers(task: Task, /, *args: object, **options: Any) -> object:
        settings, current = load_producer_settings(task.app.conf), _current_canvas.get()
        if not settings.fair_share:
            report_unused_block(settings, task.name, options)
        if not get_header_specs(settings):
            return apply(task, *args, **options)
        options.update(zip(positional, args, strict=False))
        with _as_parent(task, current.inherited if current else None):
            _add_headers(task, settings, options)
        if current:
            current.record(options["headers"])
        with _enter(None):  # What the job itself calls is not a step.
            return apply(task, **options)

    return apply_with_headers


@contextmanager
def _as_parent(task: Task, headers: Headers | None) -> Iterator[None]:
    """Make a job with these headers, if any, the parent from which a job inherits inside the block."""
    if headers is None:
        yield
        return
    task_stack.push(task)
    task.push_request(headers=headers)
    try:
        yield
    finally:
        task.pop_request()
        task_stack.pop()


def _add_headers(task: Task, settings: Settings, options: dict[str, Any]) -> None:
    """Add the headers to the arguments of ``apply``, by describing the call to the sender as a message."""
    args, kwargs = options.get("args") or (), options.get("kwargs") or {}
    options["task_id"] = options.get("task_id") or uuid()
    routed: dict[str, Any] = {
        name: options.get(name, getattr(task, name, None))
        for name in ("queue", "exchange", "routing_key", "priority")
    }
    # Celery itself does not route an eager job, so an unknown queue is no error.
    with suppress(QueueNotFound):
        routed = task.app.amqp.router.route(dict(routed), task.name, args, kwargs, task)
    if isinstance(routed.get("queue"), str):
        del routed["queue"]
    routed["headers"] = options.get("headers")
    links = {"callbacks": "link", "errbacks": "link_error"}
    embed = {field: maybe_list(options.get(name)) for field, name in links.items()}
    fields = {"id": options["task_id"], "retries": options.get("retries")}
    message = task_message(fields, {}, (args, kwargs, embed), None)
    sender = StrategiesSender(task.app, settings, send=lambda: None)
    sender.prepare(task.name, message, routed)
    options["headers"] = routed["headers"]
    for field, name in links.items():
        if embed[field]:
            options[name] = [canvas.maybe_signature(each, task.app) for each in embed[field]]
