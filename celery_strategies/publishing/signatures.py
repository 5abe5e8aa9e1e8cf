"""Refuse a ``key`` or ``cost`` function that no call of its task could work with.

A decorator sees only the task's function, and not whether the task has ``bind=True``. So the check runs when the
task's declarations are first read: as a worker starts, or at the first call of a unique task. An eager call and
``doctor`` run it too.
"""

from __future__ import annotations

import inspect
from collections.abc import Callable, Mapping
from inspect import Parameter, Signature

from celery import Task

from celery_strategies.errors import ImproperlyConfigured
from celery_strategies.publishing.wrappers import has_own_call, read_signature


def check_functions(
    task_class: type[Task], decorator: str, arguments: Mapping[str, object]
) -> None:
    """Raise ImproperlyConfigured if a callable among a decorator's arguments fits no call that the task can take."""
    functions = {name: value for name, value in arguments.items() if callable(value)}
    # A class's own __call__ may change the arguments on their way to the function. So may a signal receiver, if Celery
    # does not check the calls either.
    if not functions or has_own_call(task_class) or not task_class.typing:
        return
    run = task_class.run
    is_method = inspect.isfunction(inspect.getattr_static(task_class, "run"))
    expected = _get_signature(run.__get__(task_class) if is_method else run)
    for name, function in functions.items():
        actual = _get_signature(function)
        if expected is not None and actual is not None and not _share_a_call(expected, actual):
            takes, key_takes = (
                signature.format(quote_annotation_strings=False) for signature in (expected, actual)
            )
            raise ImproperlyConfigured(
                f"task {task_class.name or task_class.__qualname__} takes {takes}, but the {name} of @{decorator} "
                f"takes {key_takes}. That function receives all arguments of each call"
            )


def _get_signature(function: Callable[..., object]) -> Signature | None:
    """Return a callable's own signature, or None if it has none. A wrapper may take other arguments than it passes."""
    try:
        return read_signature(function)
    except TypeError, ValueError:
        return None


def _share_a_call(*signatures: Signature) -> bool:
    """Return whether any call fits all signatures.

    For each number of positional arguments, it is enough to try the call that adds only the required keywords.
    """
    for count in range(max(len(signature.parameters) for signature in signatures) + 1):
        keywords = {
            parameter.name: None
            for signature in signatures
            for position, parameter in enumerate(signature.parameters.values())
            if parameter.default is Parameter.empty
            and (
                parameter.kind is Parameter.KEYWORD_ONLY
                or (parameter.kind is Parameter.POSITIONAL_OR_KEYWORD and position >= count)
            )
        }
        try:
            for signature in signatures:
                signature.bind(*range(count), **keywords)
        except TypeError:
            continue
        return True
    return False
