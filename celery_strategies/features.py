"""Where the features join the core. The core imports no feature: it calls what :data:`SEAMS` lists.

A feature is a folder with its own Python, Lua and keys. ``broker/lua/jobs/_hooks.lua`` is the seam of the scripts,
and ``ClusterTransport`` in ``broker/connect.py`` that of a cluster.
"""

from __future__ import annotations

from functools import cache
from pkgutil import resolve_name
from typing import Any

#: The import paths, within this package, of what each seam has. They are called in this order.
SEAMS = {
    # Modules whose ``TEMPLATES``, constants and enums the scripts can use. See ``broker/scripts.py``.
    "lua_names": ("resumable.keys", "resumable.models", "stats.keys", "unique.keys"),
    # (app) as a worker starts. Returns the ranks of some queues, which ``strategies_ranks`` overrides.
    "queue_ranks": ("topics:get_subscription_ranks",),
    # (app, channel) when Redis may have lost its data. See ``worker/restore.py``.
    "restore_state": ("topics:restore_subscriptions",),
    # (app, settings) as a worker starts. Raises ImproperlyConfigured for an invalid option of a task.
    "validate_tasks": ("resumable.options:validate_tasks", "unique.declarations:validate_tasks"),
    # (app, settings, options) as a worker starts, and for ``doctor``. Yields findings.
    "app_checks": ("resumable.options:check_options",),
    # (task) before a process runs its first job.
    "prepare_task": ("resumable.job:observe_before_start",),
    # () as a stock worker starts.
    "prepare_stock_worker": ("unique.stock:prepare_stock_worker",),
    # (delivery) once its message is decoded.
    "on_open": ("resumable.job:read_yield", "unique.worker:add_debounce_lock"),
    # (delivery, call) after the gates in ``execution/admission.py``.
    "gates": ("unique.worker:claim_start",),
    # (delivery) as the job starts. May set ``delivery.hooks``, which are then called around the run.
    "on_start": ("resumable.job:attach_checkpointer",),
    # (envelope) if Celery retries the job of a dead child. Returns the message properties that the retry inherits.
    "lost_job_properties": ("resumable.job:get_saved_properties",),
    # (worker) returns a duty of the sidecar. That calls its ``on_heartbeat(reply)``, steps through ``run(store)`` when
    # ``next_run`` has come, and the worker's last process calls ``finish(store)``.
    "sidecar_duties": ("stats.reporter:UsageReporter",),
}


@cache
def load(seam: str) -> tuple[Any, ...]:
    """Import what a seam has. A producer thus never loads what only workers use."""
    return tuple(
        resolve_name(f"celery_strategies.{path}" + ("" if ":" in path else ":"))
        for path in SEAMS[seam]
    )
