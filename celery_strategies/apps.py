"""Check the settings with Django's own checks, and mend database connections of ``async def`` tasks.

Django loads this for ``INSTALLED_APPS = [..., "celery_strategies"]``.
"""

from __future__ import annotations

from inspect import iscoroutinefunction, unwrap
from typing import Any

from asgiref.sync import SyncToAsync
from celery import current_app
from celery.signals import task_prerun
from django.core import checks  # type: ignore[import-untyped]
from django.db import connections  # type: ignore[import-untyped]

from celery_strategies.settings import read


@checks.register
def check_settings(**_: Any) -> list[checks.CheckMessage]:
    """Return an error for each setting that is wrong."""
    if current_app.main == "default":  # Celery makes this one if nobody has made an app.
        hint = "Import it in the __init__.py of your project."
        text = "Your Celery app is not loaded, so its settings are not checked."
        return [checks.Warning(text, hint=hint, id="celery_strategies.W001")]
    wrong = read(current_app.conf)[1]
    hint = "Workers do not start until it is correct. Meanwhile, jobs are queued without it."
    return [checks.Error(str(error), hint=hint, id="celery_strategies.E001") for error in wrong]


@task_prerun.connect
def mend_connections(task: Any, **_: Any) -> None:
    """Have ``async def`` tasks connect anew to a database that has been restarted.

    Celery does that for ordinary tasks, in their own threads. For all others Django has this one.
    """
    if iscoroutinefunction(unwrap(task.run)):
        SyncToAsync.single_thread_executor.submit(_close_broken)


def _close_broken() -> None:
    for connection in connections.all(initialized_only=True):
        if connection.errors_occurred:
            connection.close_if_unusable_or_obsolete()
