"""Own the exceptions that a user of this package can meet.

Must not import anything else of the package, and must not log or exit by itself.
"""

from __future__ import annotations

from collections.abc import Iterable
from difflib import get_close_matches

import celery.exceptions
import click

__all__ = (
    "FairShareError",
    "ImproperlyConfigured",
    "LimitError",
    "StrategiesError",
    "instead",
    "invalid",
    "not_redis",
    "one_line",
)

#: Longest text that a message quotes, in characters.
LONGEST_QUOTE = 200


class StrategiesError(Exception):
    """The base class of this package's errors at run time."""


class FairShareError(StrategiesError, ValueError):
    """The tenant, the weight or the group of a job breaks the rules. The job was not queued.

    That is so only if ``strategies_strict`` is set.
    """


class LimitError(StrategiesError, ValueError):
    """The ``key`` of a limit has failed for a job. The job becomes a dead letter."""


class ImproperlyConfigured(celery.exceptions.ImproperlyConfigured, click.ClickException):
    """A setting is wrong, so a worker or a program cannot start.

    Programs can catch it as Celery's error of this name. Commands print it as one line, and end with 1.
    """

    def __init__(self, message: str) -> None:
        click.ClickException.__init__(self, message)


def not_redis(transport: str) -> ImproperlyConfigured:
    """Return (not raise) the error for a broker of another kind, such as ``amqp``."""
    return ImproperlyConfigured(
        f"celery-strategies reads from Redis only, and the broker transport is {transport!r}; "
        "name your app with -A, and start its broker_url with redis://, rediss:// (for TLS), "
        "redis+socket://, valkey:// or sentinel://"
    )


def invalid(setting: str, value: object, rule: str) -> ImproperlyConfigured:
    """Return (not raise) the error for a wrong value, in a single line.

    ``setting`` is spelled as the user spelled it; ``rule`` goes on from the value, as in "must be
    an integer from 1 to 10".
    """
    return ImproperlyConfigured(f"{setting} = {one_line(repr(value))}: {rule}")


def instead(name: str, known: Iterable[str]) -> str:
    """Return what to write instead of an unknown name, for the end of a message."""
    known = sorted(known)
    close = get_close_matches(name, known, n=1)
    return (
        f"did you mean {close[0]}?"
        if close
        else f"there are {one_line(', '.join(known)) or 'none'}"
    )


def one_line(text: str) -> str:
    """Return ``text`` as a single line of bounded length, for a message."""
    shown = " ".join(text.splitlines())
    return shown if len(shown) <= LONGEST_QUOTE else shown[:LONGEST_QUOTE] + "..."
