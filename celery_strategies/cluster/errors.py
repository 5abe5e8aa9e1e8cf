"""The errors that the state of a cluster causes."""

from __future__ import annotations

from redis import exceptions

from celery_strategies.broker.errors import RefusedError


class ClusterUnreachableError(exceptions.ConnectionError):
    """No node has answered."""


#: What looking up a shard may raise while nodes are down.
CLUSTER_ERRORS = (RefusedError, ClusterUnreachableError)


#: redis-py removes the code from the message of these errors. Version 5 knows only some of them.
_ERROR_CODES = (
    (exceptions.MovedError, "MOVED"),  # Before its base class.
    (exceptions.AskError, "ASK"),
    (exceptions.TryAgainError, "TRYAGAIN"),
    (exceptions.ClusterDownError, "CLUSTERDOWN"),
    (exceptions.ReadOnlyError, "READONLY"),
    (exceptions.BusyLoadingError, "LOADING"),
)


def get_error_code(error: exceptions.RedisError) -> str:
    """Return the first word of an error reply."""
    known = (code for error_class, code in _ERROR_CODES if isinstance(error, error_class))
    return next(known, None) or str(error).partition(" ")[0]
