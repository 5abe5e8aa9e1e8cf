"""Keep no more of a job's error than the app's result backend would, and no message if its arguments are hidden.

An app can hide secrets in errors by overriding ``prepare_exception`` of its result backend, as Nautobot does. Stock
Celery then stores only the changed message. The records of failed and retried jobs must not undo that.
"""

from __future__ import annotations

import traceback
from collections.abc import Iterator
from types import TracebackType
from typing import Any

from celery import Celery, Task
from celery.backends.base import Backend
from celery.utils.log import get_logger
from kombu.utils.encoding import safe_repr

logger = get_logger(__name__)

#: What has a result backend. A task may have another than its app.
type BackendOwner = Task | Celery

#: Stands for a message that the backend has failed to prepare. That message may have a secret.
WITHHELD = "(withheld, because the result backend cannot prepare this exception)"
#: Stands for the message of an error in a job with hidden arguments.
HIDDEN_MESSAGE = "(hidden, like the arguments. The worker's log has the message)"
CHAIN_SEPARATOR = "\nThe above exception has led to the following one:\n\n"


def get_message(error: BaseException) -> str:
    """Return ``str(error)``, or its ``repr`` if the exception's own ``__str__`` raises."""
    try:
        return str(error)
    except Exception:  # The app's code may raise anything, and the job must still be kept.
        return safe_repr(error)


def redact_message(owner: BackendOwner, error: BaseException, text: str) -> str | None:
    """Return the message that the result backend would store for an error, or None if it hides nothing.

    Args:
        owner: The job's task, or else the app.
        error: The job's error.
        text: What would be kept otherwise, such as a traceback. The backend is asked about it too, because it can have
            more than the exception's ``args``: a note, or the result of a custom ``__str__``.
    """
    try:
        backend: Any = owner.backend
        default: Any = Backend.prepare_exception
        if getattr(backend.prepare_exception, "__func__", None) is default:
            return None
        # The default goes first, because an override may change an exception in place.
        is_changed = any(
            _read_message(default(backend, each)) != _read_message(backend.prepare_exception(each))
            for each in (*_iter_chain(error), Exception(text))
        )
        # It may have done that already, when Celery stored the result. The text is then older than the exception.
        if is_changed or get_message(error) not in text:
            return _read_message(backend.prepare_exception(error))
    except Exception as failure:  # From the app's backend. The job must be kept all the same.
        logger.warning(
            "Keeping a %s without its message, because the result backend has raised %s",
            type(error).__name__,
            type(failure).__name__,
        )
        return WITHHELD
    return None


def redact_repr(owner: BackendOwner, error: BaseException, *, hide: bool) -> str:
    """Return the ``repr`` of an error, with the message that the result backend would store. With *hide*, its class."""
    if hide:
        return type(error).__name__
    message = redact_message(owner, error, repr(error))
    return repr(error) if message is None else f"{type(error).__name__}({message!r})"


def redact_traceback(
    owner: BackendOwner, error: BaseException, frames: TracebackType, *, hide: bool
) -> str:
    """Format the traceback of an error and of its causes, each with the message that the result backend would store.

    The frames have no source code, because the line that has raised may spell out the message. Replacing
    the message in the original text would miss a cause or a note. With *hide*, each error has only its class.
    """
    parts = []
    for each in _iter_chain(error):
        lines = ["Traceback (most recent call last):"]
        stack = traceback.extract_tb(frames if each is error else each.__traceback__)
        lines += (
            f'  File "{frame.filename}", line {frame.lineno}, in {frame.name}' for frame in stack
        )
        if hide:
            lines.append(f"{type(each).__name__}\n")
        else:
            original = get_message(each)
            redacted = redact_message(owner, each, original)
            lines.append(f"{type(each).__name__}: {original if redacted is None else redacted}\n")
        parts.append("\n".join(lines))
    return CHAIN_SEPARATOR.join(reversed(parts))


def _iter_chain(error: BaseException) -> Iterator[BaseException]:
    """Yield an exception and the others that its traceback shows: its causes, and the members of a group."""
    pending: list[BaseException | None] = [error]
    seen = set()
    while pending:
        each = pending.pop()
        if each is not None and id(each) not in seen:
            seen.add(id(each))
            yield each
            pending.append(each.__cause__ if each.__suppress_context__ else each.__context__)
            if isinstance(each, BaseExceptionGroup):
                pending += each.exceptions


def _read_message(prepared: object) -> str:
    """Return the message in a result of ``prepare_exception``. That is a dict, or with pickle an exception."""
    message = prepared.get("exc_message", "") if isinstance(prepared, dict) else prepared
    return str(Exception(*message) if isinstance(message, list | tuple) else message)
