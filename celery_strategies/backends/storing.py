"""Store a job's result in one round trip. Celery's Redis backend first reads the old state, and then writes.

Celery's private names here are pinned by ``tests/pools/test_results.py``.
"""

from __future__ import annotations

import sys
from functools import partial
from typing import Any

from celery import states
from kombu.utils.encoding import bytes_to_str

from celery_strategies.broker.connection import ResponseError
from celery_strategies.broker.results import store_first_state

#: The methods that the shortcut bypasses. A backend that overrides any of them is left as it is.
BYPASSED_METHODS = ("_store_result", "_get_task_meta_for", "_set_with_state", "get", "set", "_set")


def add_shortcut(backend: Any) -> Any:
    """Make an instance of Celery's Redis backend store results with one script. Return any backend."""
    module = sys.modules.get("celery.backends.redis")
    if module is not None and isinstance(backend, module.RedisBackend):
        is_stock = (
            getattr(getattr(backend, name), "__func__", None) is getattr(module.RedisBackend, name)
            for name in BYPASSED_METHODS
        )
        if all(is_stock):
            vars(backend)["_store_result"] = partial(_store_result, backend)
    return backend


def remove_shortcut(backend: Any) -> None:
    """Undo :func:`add_shortcut`."""
    if getattr(vars(backend).get("_store_result"), "func", None) is _store_result:
        vars(backend).pop("_store_result", None)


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
    store_as_usual = partial(
        type(backend)._store_result, backend, task_id, result, state, traceback, request, **options
    )
    if state == states.FAILURE:  # It may have an expiry of its own.
        return store_as_usual()
    meta = backend._get_result_meta(
        result=result, state=state, traceback=traceback, request=request
    )
    meta["task_id"] = bytes_to_str(task_id)
    key, value = backend.get_key_for_task(task_id), backend.encode(meta)
    if len(value) > backend._MAX_STR_VALUE_SIZE:
        return store_as_usual()
    try:
        existing = backend.ensure(
            store_first_state, (backend.client, key, value, backend.expires or 0)
        )
    except (
        ResponseError
    ):  # The server may not allow scripts. Any other cause is raised again below.
        remove_shortcut(backend)
        return store_as_usual()
    if existing is not None and (
        not existing or backend.decode_result(existing)["status"] != states.SUCCESS
    ):
        backend._set_with_state(key, value, state)
    return result
