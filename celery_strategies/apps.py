"""A Django system check for the settings.

Django imports this module when ``"celery_strategies"`` is in ``INSTALLED_APPS``.
"""

from __future__ import annotations

from celery import current_app
from django.core import checks  # type: ignore[import-untyped]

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
