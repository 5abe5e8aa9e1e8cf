"""Django integration: system checks, and database reconnection for ``async def`` tasks.

Django imports this module when ``"celery_strategies"`` is in ``INSTALLED_APPS``.
"""

from __future__ import annotations

from inspect import iscoroutinefunction, unwrap

from asgiref.sync import SyncToAsync
from celery import Task, current_app
from celery.signals import task_prerun
from django.core import checks  # type: ignore[import-untyped]
from django.db import connections  # type: ignore[import-untyped]

from celery_strategies.settings import read_settings


@checks.register
def check_settings(**_: object) -> list[checks.CheckMessage]:
    """Validate the settings as a Django system check.

    Returns:
        An error for each invalid setting, or a warning if the Celery app is not loaded.
    """
    if current_app.main == "default":  # The name of Celery's fallback app.
        message = "Your Celery app is not loaded, so its settings cannot be checked."
        hint = "Import the app in your project's __init__.py."
        return [checks.Warning(message, hint=hint, id="celery_strategies.W001")]
    errors = read_settings(current_app.conf)[1]
    hint = "Until this setting is fixed, workers refuse to start and producers ignore it."
    return [checks.Error(str(error), hint=hint, id="celery_strategies.E001") for error in errors]


@task_prerun.connect
def reset_async_connections(task: Task, **_: object) -> None:
    """Discard broken database connections before an ``async def`` task runs.

    Celery's Django fixup cleans up only the task's own thread, but Django runs asynchronous
    queries in a shared executor thread with separate connections.

    Args:
        task: The task that is about to run.
    """
    if iscoroutinefunction(unwrap(task.run)):
        SyncToAsync.single_thread_executor.submit(_close_broken_connections)


def _close_broken_connections() -> None:
    """Close the current thread's unusable database connections, so the next query reconnects."""
    for connection in connections.all(initialized_only=True):
        if connection.errors_occurred:
            connection.close_if_unusable_or_obsolete()
