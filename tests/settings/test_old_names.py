"""Our settings do not trigger Celery's "cannot mix new and old setting keys"."""

from __future__ import annotations

import pytest
from celery import Celery

from celery_strategies.settings import load_settings


@pytest.mark.parametrize("celerys", ["task_default_queue", "CELERY_DEFAULT_QUEUE"])
@pytest.mark.parametrize(
    "ours", ["strategies_strategy", "STRATEGIES_STRATEGY", "CELERY_STRATEGIES_STRATEGY"]
)
def test_a_setting_is_accepted_beside_celerys_old_and_new_names(celerys: str, ours: str) -> None:
    with Celery(set_as_current=False) as app:
        app.config_from_object({celerys: "mail", ours: "max_len"})
        assert load_settings(app.conf).strategy == "max_len"
        assert app.conf.task_default_queue == "mail"
