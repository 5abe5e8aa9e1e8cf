"""The refusals of a cluster node, after which a command is safe to resend."""

from __future__ import annotations

from redis import exceptions

#: Seconds between two attempts after a :class:`RedirectError`. The delay does not grow.
REDIRECT_DELAY = 0.05


class RefusedError(exceptions.ConnectionError):
    """The command has not run, because its hash slot has no working primary. It is safe to resend."""


class RedirectError(RefusedError):
    """The command has not run, because its hash slot has moved, or is moving."""
