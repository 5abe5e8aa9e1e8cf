"""Wrap a task's public methods, to learn three things of which Celery's signals tell too late.

These are that the task's function has ended, with what it retries, and with what it replaces itself. The
wrappers stay on the task, since Celery and other libraries rebuild its tracer.
"""

from __future__ import annotations

import sys
from collections.abc import Callable
from contextvars import ContextVar
from functools import wraps
from typing import Any

from celery import Signature, Task
from celery.exceptions import Ignore, MaxRetriesExceededError
from celery.utils.imports import symbol_by_name
from celery.worker import strategy

from celery_strategies.consumer.features import get_features
from celery_strategies.publishing.hidden_arguments import HIDDEN, TEXT_OPTIONS, copy_hidden
from celery_strategies.publishing.wrappers import has_own_call
from celery_strategies.worker.execution.current import get_current_delivery
from celery_strategies.worker.execution.delivery import TaskDelivery
from celery_strategies.worker.execution.states import Progress

_retry_cause: ContextVar[BaseException | None] = ContextVar("retry_cause", default=None)
#: True while ``Task.replace()`` publishes.
is_replacing = ContextVar("is_replacing", default=False)


def observe_task(task: Task) -> None:
    """Install the wrappers, unless the task has them."""
    task_class = task.__class__
    if has_own_call(task_class):  # That may do the work itself, for example by running a coroutine.
        wrap_once(task_class, "__call__", _observe_function, task_class)
    else:
        wrap_once(task, "run", _observe_function, task_class)
    wrap_once(task, "retry", _observe_retry)
    wrap_once(task, "replace", _hide_replacement)
    wrap_once(task, "on_replace", _observe_replace, task)
    for feature in get_features():
        feature.prepare_task(task)


def get_retry_cause() -> BaseException | None:
    """Return the *exc* of the ``Task.retry()`` call that is publishing, or else the exception that is being handled."""
    cause = _retry_cause.get()
    return sys.exc_info()[1] if cause is None else cause


def wrap_once(owner: object, name: str, wrap: Callable[..., Any], *arguments: object) -> None:
    """Wrap a method. ``functools.wraps`` passes the mark on to the wrappers that other libraries add later."""
    method = getattr(owner, name)
    if getattr(method, "strategies_owner", None) is not owner:
        wrapper = wraps(method)(wrap(method, *arguments))
        vars(wrapper)["strategies_owner"] = owner
        setattr(owner, name, wrapper)


def _observe_function(function: Callable[..., object], task_class: type) -> Callable[..., object]:
    """Return a function that calls the job's hooks around the first call, which is the tracer's."""

    def call(*args: object, **kwargs: object) -> object:
        job = get_current_delivery()
        if (
            not isinstance(job, TaskDelivery)
            or job.progress is not Progress.BEFORE_FUNCTION
            or job.request.task.__class__ is not task_class
        ):
            return function(*args, **kwargs)
        try:
            job.on_call(args, kwargs)
            result = function(*args, **kwargs)
        except BaseException as error:
            job.on_return(error)
            _hide_frame(error)
            raise
        job.on_return(None, has_value=result is not None)
        return result

    return call


def _observe_retry(retry: Callable[..., object]) -> Callable[..., object]:
    """Return a ``Task.retry`` whose exception :func:`get_retry_cause` can see."""

    def retry_with_cause(*args: object, **kwargs: object) -> object:
        causes = (
            argument
            for argument in (kwargs.get("exc"), *args)
            if isinstance(argument, BaseException)
        )
        job = get_current_delivery()
        if isinstance(job, TaskDelivery) and not kwargs.keys().isdisjoint(TEXT_OPTIONS):
            new_args, new_kwargs = select_arguments(*args, **kwargs)
            request = job.request
            for option in () if job.contents.secrets.is_hidden else TEXT_OPTIONS:
                # Apps pass on the text that Celery has built, to keep a caller's own. It need not match the decoded
                # arguments.
                if kwargs.get(option) == getattr(request, option):
                    kwargs.pop(option, None)
            job.contents.secrets.note_retry(
                new_args or request.args, new_kwargs or request.kwargs, kwargs
            )
        token = _retry_cause.set(next(causes, None))
        try:
            return retry(*args, **kwargs)
        except BaseException as error:
            _hide_frame(error)
            is_hidden = isinstance(job, TaskDelivery) and job.contents.secrets.is_hidden
            if is_hidden and isinstance(error, MaxRetriesExceededError):
                # Celery quotes the arguments, and the error goes to the log, the result and the errbacks.
                text, found, _ = str(error).partition(" args:")
                error.args = (f"{text}{found}{HIDDEN}",) if found else error.args
            raise
        finally:
            _retry_cause.reset(token)

    return retry_with_cause


def select_arguments(
    args: Any = (), kwargs: Any = None, *_: object, **__: object
) -> tuple[Any, Any]:
    """Return the task's arguments among those of ``send_task``, or of ``Task.retry``."""
    return args or (), kwargs or {}


def _hide_replacement(replace: Callable[..., object]) -> Callable[..., object]:
    """Return a ``Task.replace`` that passes a job's hiding on. By ``on_replace``, Celery has added the later steps."""

    def hide(value: object) -> object:
        return copy_hidden(value) if isinstance(value, Signature) else value

    def replace_hidden(*args: object, **kwargs: object) -> object:
        job = get_current_delivery()
        if isinstance(job, TaskDelivery) and job.contents.secrets.is_hidden:
            args = tuple(map(hide, args))
            kwargs = {name: hide(value) for name, value in kwargs.items()}
        return replace(*args, **kwargs)

    return replace_hidden


def _observe_replace(on_replace: Callable[..., object], task: Task) -> Callable[..., object]:
    """Return a ``Task.on_replace`` that publishes no replacement for a cancelled job, and no second one for any."""

    def replace_unless_cancelled(*args: object, **kwargs: object) -> object:
        job = get_current_delivery()
        token = is_replacing.set(True)
        try:
            # A task that the job has applied is replaced in place, and is no part of the job's workflow.
            if not isinstance(job, TaskDelivery) or task.request.is_eager:
                return on_replace(*args, **kwargs)
            job.on_replace()
            try:
                return on_replace(*args, **kwargs)
            except Ignore:  # How Celery ends a job whose replacement it has published.
                job.copies.note_replacement(task.request)
                raise
        finally:
            is_replacing.reset(token)

    return replace_unless_cancelled


def _hide_frame(error: BaseException) -> None:
    """Keep a wrapper out of the traceback that results and monitors show."""
    error.with_traceback(error.__traceback__ and error.__traceback__.tb_next)


def has_custom_strategy(task: Task) -> bool:
    """Return whether a task handles its own messages, as those of celery-batches do. That needs prefetching."""
    return symbol_by_name(task.Strategy) is not strategy.default
