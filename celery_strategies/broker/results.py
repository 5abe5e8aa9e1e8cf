"""The script with which workers store a job's first state in Celery's Redis result backend."""

from __future__ import annotations

import hashlib
from typing import Any

from redis.exceptions import NoScriptError

from celery_strategies.broker.scripts import read_source

_SOURCE = read_source("backend/store_first_state")
_SHA1 = hashlib.sha1(_SOURCE.encode(), usedforsecurity=False).hexdigest()


def store_first_state(client: Any, key: bytes, state: bytes | str, ttl: int) -> bytes | str | None:
    """Store and publish an encoded state with a redis-py client, or else return the existing state.

    Raises:
        redis.RedisError: As the client does.
    """
    try:
        return client.execute_command("EVALSHA", _SHA1, 1, key, state, ttl)
    except NoScriptError:
        return client.execute_command("EVAL", _SOURCE, 1, key, state, ttl)
