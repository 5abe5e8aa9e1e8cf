"""Point an existing app at the tests' Redis, and undo that."""

from __future__ import annotations

import inspect
import os
from collections.abc import Iterator, MutableMapping
from contextlib import AbstractContextManager, ExitStack, contextmanager
from typing import Any
from unittest.mock import patch

from celery import Celery, current_app
from celery.app import backends
from celery.backends.redis import RedisBackend
from kombu import pools

from celery_strategies.admin.client import instances
from celery_strategies.errors import StrategiesError
from celery_strategies.upstream import app as upstream
from celery_strategies.utils import override_item
from celery_strategies.worker.execution.overrides import get_first_key

#: Settings that describe the way to the real broker, and to the real result backend.
BROKER_SETTINGS = ("transport", "use_ssl", "user", "password", "port", "vhost")
BACKEND_SETTINGS = (
    "backend_use_ssl",
    "backend_credential_provider",
    "username",
    "password",
    "db",
    "socket_keepalive",
)
#: The transport options that affect the order or the keys. The others describe the way to the real server.
KEPT_OPTIONS = ("priority_steps", "sep", "global_keyprefix", "result_chord_ordered")

#: The apps that use the tests' Redis at the moment.
_redirected: list[Celery] = []


def get_current_app() -> Celery:
    """Return Celery's current app. Raise StrategiesError if the project has not created one."""
    app = upstream.unwrap_app(current_app)
    if app.main == "default":  # The name of Celery's fallback app.
        raise StrategiesError(
            "no Celery app has been created. Import yours in conftest.py, or return it from a fixture named "
            "strategies_app"
        )
    return app


@contextmanager
def redirect_app(app: Celery, socket_path: str) -> Iterator[Celery]:
    """Make an app publish to the Redis on a socket inside the block, and store its results there if it uses Redis.

    Any other result backend, such as Django's database, stays as it is. Eager mode is turned off.
    """
    app = upstream.unwrap_app(app)
    app.finalize()
    url = f"redis+socket://{socket_path}"
    urls = dict.fromkeys(("broker_url", "broker_read_url", "broker_write_url"), url)
    settings: dict[str, object] = {
        "task_always_eager": False,
        "broker_transport_options": _select_options(app.conf.broker_transport_options),
        "strategies_partition": None,
        **{f"broker_{name}": None for name in BROKER_SETTINGS},
        **{f"redis_{name}": None for name in BACKEND_SETTINGS},
    }
    if has_redis_backend := _has_redis_backend(app):
        urls["result_backend"] = url
        options = _select_options(app.conf.result_backend_transport_options)
        settings["result_backend_transport_options"] = options

    with ExitStack() as stack:

        def override(mapping: MutableMapping[str, Any], key: str, value: object) -> None:
            stack.enter_context(override_item(mapping, key, value))

        for name in urls:
            if (variable := f"CELERY_{name.upper()}") in os.environ:  # It would take precedence.
                override(os.environ, variable, url)
        changes: Any = app.conf.changes
        for name, value in {**urls, **settings}.items():
            override(changes, get_first_key(app, name), value)
        if has_redis_backend:
            override(vars(app), "backend_cls", None)
        stack.enter_context(upstream.forget_connections(app))
        # The sender has read the settings at the app's first publish, and the test may change them.
        override(vars(app.amqp), "send_task_message", None)
        del vars(app.amqp)["send_task_message"]
        for task in app.tasks.values():
            for name in upstream.TASK_BACKEND_ATTRIBUTES:
                if isinstance(inspect.getattr_static(task, name, None), RedisBackend):
                    own = RedisBackend(app=app, url=f"socket://{socket_path}")
                    stack.callback(_close_backend, own)
                    override(vars(task), name, own)
        stack.callback(_disconnect, app, socket_path)
        _close_clients()
        stack.callback(_close_clients)
        _redirected.append(app)
        stack.callback(_redirected.remove, app)
        # A shared task publishes through the current app.
        stack.callback(upstream.unwrap_app(current_app).set_current)
        app.set_current()
        yield app


def refuse_real_brokers() -> AbstractContextManager[object]:
    """Return a context manager in which an app that is not redirected raises StrategiesError instead of publishing."""
    acquire = Celery.producer_or_acquire

    def acquire_unless_real(app: Celery, *args: Any, **kwargs: Any) -> object:
        if app not in _redirected and not app.conf.task_always_eager:
            with app.connection_for_write() as connection:  # This does not connect.
                if connection.transport_cls != "memory":
                    raise StrategiesError(
                        f"the Celery app {app.main} would publish to {connection.as_uri()}, and not to the tests' "
                        "Redis. Request strategies_worker before any fixture that publishes a job. If you have "
                        "several apps, return this one from a fixture named strategies_app"
                    )
        return acquire(app, *args, **kwargs)

    return patch.object(Celery, "producer_or_acquire", acquire_unless_real)


def _close_clients() -> None:
    """Make each ``Client`` connect again, to the broker that its app has by then."""
    for client in list(instances):
        client.close()


def _has_redis_backend(app: Celery) -> bool:
    """Return whether an app stores its results in Redis, including Sentinel and a cluster."""
    found: Any = backends.by_url(app.backend_cls or app.conf.result_backend, app.loader)
    backend_class = found[0]
    return isinstance(backend_class, type) and issubclass(backend_class, RedisBackend)


def _select_options(options: dict[str, object] | None) -> dict[str, object]:
    """Return those transport options that also apply to the tests' Redis."""
    return {name: value for name, value in (options or {}).items() if name in KEPT_OPTIONS}


def _disconnect(app: Celery, socket_path: str) -> None:
    """Close the app's connections to the tests' Redis, and remove them from Kombu's global pools."""
    groups: Any = pools.producers, pools.connections
    for group in groups:
        # A key describes a connection. There are several if the transport options have changed.
        for key in [key for key in group if socket_path in str(key)]:
            dict.pop(group, key).force_close_all()
    _close_backend(upstream.get_existing_backend(app))


def _close_backend(backend: Any) -> None:
    """Close the connections of a result backend, if it uses Redis."""
    if isinstance(backend, RedisBackend):
        upstream.stop_result_consumer(backend)
        backend.client.connection_pool.disconnect()
