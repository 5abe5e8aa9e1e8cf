"""The private names of Celery and Kombu that the pools use. ``tests/worker/test_upstream.py`` pins each one."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from celery import Task
from celery.worker.consumer import Consumer
from celery.worker.request import Request
from kombu.utils.json import dumps

from celery_strategies.broker.models import Envelope
from celery_strategies.upstream import task_stack


def get_function_attribute(task: Task) -> str:
    """Return the name of the attribute with the user's function. ``autoretry_for`` replaces ``run`` by a wrapper."""
    return "_orig_run" if hasattr(task, "_orig_run") else "run"


def is_termination_recorded(request: Request) -> bool:
    """Return whether Celery has stored the outcome of ``request.terminate()`` or ``request.cancel()``."""
    return any(getattr(request, name) for name in ("_already_revoked", "_already_cancelled"))


def set_context_key(task: Task, get_key: Callable[[], object]) -> None:
    """Make Celery look up the current task and its request by *get_key* rather than by the thread's id."""
    stacks: tuple[Any, ...] = (task_stack, task.request_stack)
    for stack in stacks:
        stack.__ident_func__ = get_key


def redirect_fanout(channel: Any, publish: Callable[[str, str], None]) -> None:
    """Make a Kombu Redis channel call ``publish(topic, message)`` instead of sending fanout messages itself."""

    def put_fanout(exchange: str, envelope: Envelope, routing_key: str, **_: object) -> None:
        publish(channel._get_publish_topic(exchange, routing_key), dumps(envelope))

    channel._put_fanout = put_fanout


def disable_prefetch_restore(consumer: Consumer) -> None:
    """Keep a consumer's task handler from adjusting the prefetch count after each ack."""
    consumer._maximum_prefetch_restored = True
