"""The commands that this package adds to those of Celery's Redis result backend."""

from __future__ import annotations

import hashlib
from typing import Any

from redis.exceptions import NoPermissionError, NoScriptError, ResponseError

from celery_strategies.broker.scripts import read_source

#: A larger state does not pass through a script, because Lua copies and hashes it while Redis serves nobody else.
MAX_SCRIPT_BYTES = 50_000

_SOURCE = read_source("store_first_state")
_SHA1 = hashlib.sha1(_SOURCE.encode(), usedforsecurity=False).hexdigest()


def store_first_state(backend: Any, key: bytes, state: bytes | str, ttl: int) -> bytes | str | None:
    """Store and publish an encoded state over the client of a Redis backend, or else return the existing state.

    An existing state of more than ``MAX_SCRIPT_BYTES`` is returned as an empty string.

    Raises:
        redis.RedisError: As the client does.
    """
    client = backend.client
    # redis-py is slow to encode numbers.
    arguments = (1, key, state, b"%d" % ttl, b"%d" % MAX_SCRIPT_BYTES)
    try:
        return client.execute_command("EVALSHA", _SHA1, *arguments)
    except NoScriptError:
        return client.execute_command("EVAL", _SOURCE, *arguments)


def forbids_scripts(error: ResponseError) -> bool:
    """Return whether an error of :func:`store_first_state` is permanent, because of an ACL or a proxy."""
    return isinstance(error, NoPermissionError) or "unknown command" in str(error).lower()
