"""Store a small result in one round trip.

Celery's Redis backend first reads the old state, and then writes.

Celery's private names here are pinned by ``tests/pools/test_results.py``.
"""

from __future__ import annotations

import sys
from functools import partial
from operator import attrgetter
from types import MethodType
from typing import Any

from celery import states
from celery.utils.log import get_logger
from kombu.utils.encoding import bytes_to_str

from celery_strategies.broker.connection import ResponseError
from celery_strategies.broker.results import MAX_SCRIPT_BYTES, forbids_scripts, store_first_state

logger = get_logger(__name__)

#: The methods that the script replaces. If a subclass or a patch has changed any of them, Celery's way is used.
BYPASSED_METHODS = ("_get_task_meta_for", "_set_with_state", "get", "set", "_set")
_get_bypassed_methods = attrgetter(*BYPASSED_METHODS)


def patch_store_result(backend: Any) -> Any:
    """Make an instance of Celery's Redis backend store results with one script. Return any backend."""
    module = sys.modules.get("celery.backends.redis")
    if module and isinstance(backend, module.RedisBackend) and _is_stock(backend._store_result):
        vars(backend)["_store_result"] = partial(_store_result, backend)
    return backend


def unpatch_store_result(backend: Any) -> None:
    """Undo :func:`patch_store_result`."""
    if getattr(vars(backend).get("_store_result"), "func", None) is _store_result:
        del backend._store_result


def _is_stock(method: object) -> bool:
    """Return whether a method is Celery's own."""
    if type(method) is MethodType:  # It forwards attributes, but is slow to miss one.
        method = method.__func__
    # A wrapper may copy __module__, but not the globals. The proxies of wrapt forward everything, and add this.
    if hasattr(method, "__wrapped__"):
        return False
    return getattr(method, "__globals__", {}).get("__name__", "").startswith("celery.backends.")


def _store_result(
    backend: Any,
    task_id: str,
    result: object,
    state: str,
    traceback: str | None = None,
    request: object = None,
    **options: object,
) -> object:
    """Store a state as the backend's own method does: unless the job has already succeeded."""
    method = type(backend)._store_result
    store_as_usual = partial(method, backend, task_id, result, state, traceback, request, **options)
    methods = (method, *_get_bypassed_methods(backend))
    # A failure may have an expiry of its own, and a subclass may keep a timedelta.
    has_plain_expiry = state != states.FAILURE and isinstance(backend.expires, int | None)
    if not has_plain_expiry or not all(map(_is_stock, methods)):
        return store_as_usual()
    meta = backend._get_result_meta(
        result=result, state=state, traceback=traceback, request=request
    )
    meta["task_id"] = bytes_to_str(task_id)
    key, value = backend.get_key_for_task(task_id), backend.encode(meta)
    if len(value) > backend._MAX_STR_VALUE_SIZE:
        return store_as_usual()
    existing = None
    if len(value) <= MAX_SCRIPT_BYTES:
        try:
            arguments = (backend, key, value, backend.expires or 0)
            if (existing := backend.ensure(store_first_state, arguments)) is None:
                return result
        except ResponseError as error:
            if forbids_scripts(error):
                logger.info(
                    "Storing results takes two round trips, because scripts are refused: %s", error
                )
                unpatch_store_result(backend)
            return store_as_usual()  # Raises Celery's own error if the cause remains.
    previous = backend.decode_result(existing) if existing else backend._get_task_meta_for(task_id)
    if previous["status"] != states.SUCCESS:
        backend._set_with_state(key, value, state)
    return result
