"""Tell from its configuration whether an app uses the package, without importing the package."""

from __future__ import annotations

import re
from typing import Any

from kombu.transport import TRANSPORT_ALIASES
from kombu.utils.functional import maybe_list

PACKAGE = "celery_strategies"
POOL_ALIAS = "strategies"
#: Copies of the package's lists, which ``tests/upstream/test_patches.py`` compares.
#: An app may have its own ``strategies_dir``.
SETTINGS = {
    "strategy",
    "ranks",
    "priority_levels",
    "default_priority",
    "priority_across_queues",
    "pool",
    "polling_interval",
    "single_active_consumer",
    "stop_at_failure",
    "consumer_priority",
    "partition",
    "max_deliveries",
    "lease",
    "heartbeat_interval",
    "lost_job_grace",
    "unknown_task_grace",
    "time_slice",
    "fair_share",
    "fair_share_by",
    "fair_share_exclude",
    "fair_key_header",
    "fair_weight_header",
    "fair_concurrency_header",
    "event_fair_share",
    "limits",
    "max_backlog",
    "group_mode",
    "group_key",
    "group_key_header",
    "strict",
    "sentinel_pause",
    "history",
    "silenced_checks",
}
SCHEMES = {"valkey", "valkeys", "redis-cluster", "rediss-cluster", "valkey-cluster"}
URL_SETTINGS = ("broker_read_url", "broker_write_url", "broker_transport", "result_backend")
MODULE_SETTINGS = ("imports", "include")


def is_django_app(conf: Any) -> bool:
    """Return whether a loaded configuration is that of a Django project with the package in ``INSTALLED_APPS``.

    That says nothing about this Celery app, since a project may have several.
    """
    return PACKAGE in (conf.get("INSTALLED_APPS") or ())


def configures_package(conf: Any) -> bool:
    """Return whether a loaded configuration names the package, its pool, or one of its settings or URL schemes."""
    modules = [module for name in MODULE_SETTINGS for module in maybe_list(conf.get(name)) or ()]
    urls = [url for name in URL_SETTINGS for url in maybe_list(getattr(conf, name)) or ()]
    schemes = {str(url).partition("://")[0] for url in urls}
    setting = re.compile(
        f"(?i)({re.escape(conf.prefix or '')})?(celery_)?strategies_({'|'.join(SETTINGS)})"
    )
    # Celery's wrapper around a configuration module supports keys() but not iteration.
    keys = (key for layer in conf.maps for key in list(layer.keys()))
    return (
        PACKAGE in modules
        or conf.worker_pool == POOL_ALIAS
        or bool(schemes & (SCHEMES - TRANSPORT_ALIASES.keys()))
        or any(setting.fullmatch(str(key)) for key in keys)
    )
