"""Wrap a task's public methods, to learn two things of which Celery's signals tell too late.

These are that the task's function has ended, and with which exception it retries. The wrappers stay on the task, since
Celery and other libraries rebuild its tracer.
"""

from __future__ import annotations

import sys
from collections.abc import Callable
from contextvars import ContextVar
from functools import wraps
from inspect import unwrap
from typing import Any

from celery import Task
from celery.exceptions import Ignore
from celery.utils.imports import symbol_by_name
from celery.worker import strategy

from celery_strategies.errors import CheckpointError
from celery_strategies.execution.checkpointer import is_interruption
from celery_strategies.execution.current import get_current_delivery
from celery_strategies.execution.delivery import TaskDelivery
from celery_strategies.execution.failures import drop_tracebacks

_retry_cause: ContextVar[BaseException | None] = ContextVar("retry_cause", default=None)


def observe_task(task: Task) -> None:
    """Install the wrappers, unless the task has them."""
    task_class = task.__class__
    if unwrap(task_class.__call__).__module__.startswith("celery."):
        _wrap_once(task, "run", _observe_function, task_class)
    else:  # The app's own method may do the work itself, for example by running a coroutine.
        _wrap_once(task_class, "__call__", _observe_function, task_class)
    _wrap_once(task, "retry", _observe_retry)
    if getattr(task, "resumable", False):
        _wrap_once(task, "before_start", _observe_before_start)


def get_retry_cause() -> BaseException | None:
    """Return the *exc* of the ``Task.retry()`` call that is publishing, or else the exception that is being handled."""
    cause = _retry_cause.get()
    return sys.exc_info()[1] if cause is None else cause


def _wrap_once(owner: object, name: str, wrap: Callable[..., Any], *arguments: object) -> None:
    """Wrap a method. ``functools.wraps`` passes the mark on to the wrappers that other libraries add later."""
    method = getattr(owner, name)
    if getattr(method, "strategies_owner", None) is not owner:
        wrapper = wraps(method)(wrap(method, *arguments))
        vars(wrapper)["strategies_owner"] = owner
        setattr(owner, name, wrapper)


def _observe_function(function: Callable[..., object], task_class: type) -> Callable[..., object]:
    """Return a function that lets checkpoints interrupt a job only during the first call, which is the tracer's.

    The tracer sees an interruption as ``Ignore``. It then stores nothing, and monitors do not take it for a failure.
    """

    def call(*args: object, **kwargs: object) -> object:
        job = get_current_delivery()
        if (
            not isinstance(job, TaskDelivery)
            or job.has_called_function
            or job.request.task.__class__ is not task_class
        ):
            return function(*args, **kwargs)
        job.has_called_function = True
        if getattr(job.request.task, "resumable", False):
            job.get_checkpointer().arguments = args, kwargs
        try:
            job.is_interruptible = True
            result = function(*args, **kwargs)
        except BaseException as error:
            if not (job.is_interrupted and is_interruption(error)):
                if isinstance(error, Ignore):
                    _check_ending(job)
                _hide_frame(error)
                raise
            drop_tracebacks(error)
        finally:
            # The other threads and coroutines of an interrupted job must stop at their next checkpoints.
            job.is_interruptible = job.is_interrupted
        # Also if the task has swallowed the exception, as gather(return_exceptions=True) does.
        if job.is_interrupted:
            raise Ignore("the job has stopped at a checkpoint")
        _check_ending(job)
        return result

    return call


def _check_ending(job: TaskDelivery) -> None:
    """Fail a job that has stopped halfway, and now ends without going on. A guard against a second run does that."""
    is_over = not (job.has_retried or job.is_retry_cancelled or job.is_interrupted)
    if is_over and job.checkpointer is not None and job.checkpointer.has_unread_state:
        raise CheckpointError(
            f"Task {job.request.type} had stopped halfway, and has now returned without resuming or starting over, "
            "so the rest of its work is not done. A guard against a second run must let the job's own id pass. "
            "To give the work up, call checkpoint(None)"
        )


def _observe_before_start(handler: Callable[..., object]) -> Callable[..., object]:
    """Return a ``Task.before_start`` that cannot ignore a job which has stopped halfway."""

    def before_start(task_id: str, *args: object, **kwargs: object) -> object:
        try:
            return handler(task_id, *args, **kwargs)
        except Ignore:
            job = get_current_delivery()
            if isinstance(job, TaskDelivery) and job.request.id == task_id:
                job.get_checkpointer()
                _check_ending(job)
            raise

    return before_start


def _observe_retry(retry: Callable[..., object]) -> Callable[..., object]:
    """Return a ``Task.retry`` whose exception :func:`get_retry_cause` can see."""

    def retry_with_cause(*args: object, **kwargs: object) -> object:
        causes = (each for each in (kwargs.get("exc"), *args) if isinstance(each, BaseException))
        token = _retry_cause.set(next(causes, None))
        try:
            return retry(*args, **kwargs)
        except BaseException as error:
            _hide_frame(error)
            raise
        finally:
            _retry_cause.reset(token)

    return retry_with_cause


def _hide_frame(error: BaseException) -> None:
    """Keep a wrapper out of the traceback that results and monitors show. Python 3.10 shows it anyway."""
    error.with_traceback(error.__traceback__ and error.__traceback__.tb_next)


def has_custom_strategy(task: Task) -> bool:
    """Return whether a task handles its own messages, as those of celery-batches do. That needs prefetching."""
    return symbol_by_name(task.Strategy) is not strategy.default
