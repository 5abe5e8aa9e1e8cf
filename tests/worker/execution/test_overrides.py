"""The changes to the app take effect under every spelling of its settings, and are undone."""

from __future__ import annotations

from types import SimpleNamespace

import pytest
from celery import Celery

from celery_strategies.worker.autoscaler import BacklogAutoscaler
from celery_strategies.worker.execution.overrides import override_app


@pytest.mark.parametrize(
    ("namespace", "prefix"), [(None, ""), ("CELERY", "CELERY_"), ("tasks_", "tasks_")]
)
def test_an_apps_own_settings_are_overridden_only_inside_the_block(namespace, prefix):
    settings = {
        "worker_cancel_long_running_tasks_on_connection_loss": True,
        "broker_transport_options": {"socket_timeout": 9},
    }
    spell = str.upper if prefix.isupper() else str.lower
    app = Celery(set_as_current=False)
    source = SimpleNamespace(**{spell(prefix + name): value for name, value in settings.items()})
    app.config_from_object(source, namespace=namespace)
    with override_app(app):
        assert [app.conf[name] for name in settings] == [
            False,
            {"socket_timeout": 9},
        ]
    assert {name: app.conf[name] for name in settings} == settings


def test_an_autoscaler_that_does_not_extend_celerys_is_left_alone():
    class Unrelated:
        pass

    assert BacklogAutoscaler.extending(Unrelated) is Unrelated
