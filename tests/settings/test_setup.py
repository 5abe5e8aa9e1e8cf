"""``setup()`` gives the recommended settings as defaults."""

from __future__ import annotations

import pickle
from itertools import permutations
from typing import NamedTuple

import pytest
from celery import Celery

from celery_strategies import ImproperlyConfigured, setup
from celery_strategies.settings import load_settings


@pytest.fixture
def app():
    with Celery(set_as_current=False) as app:
        yield app


class Chosen(NamedTuple):
    """The settings that ``setup()`` can change."""

    strategy: str
    share_by: str
    fair_share: object


def read(app):
    settings = load_settings(app.conf)
    return Chosen(settings.strategy, settings.fair_share_by, settings.fair_share)


@pytest.mark.parametrize(
    ("tenant", "expected"), [(None, True), (False, None), (len, len), ("builtins:len", len)]
)
def test_only_that_app_gets_the_recommended_settings(app, tenant, expected):
    setup(app, tenant=tenant)
    assert not app.configured
    assert read(app) == Chosen(strategy="least_busy", share_by="time", fair_share=expected)
    other_app = Celery(set_as_current=False)
    assert read(other_app) == Chosen(strategy="priority", share_by="jobs", fair_share=None)


@pytest.mark.parametrize("order", list(permutations(["setup", "configure", "read"])), ids="-".join)
@pytest.mark.parametrize(
    ("config", "namespace"),
    [
        ({"strategies_strategy": "priority"}, None),
        ({"CELERY_STRATEGIES_STRATEGY": "priority", "CELERY_IMPORTS": []}, None),
        ({"CELERY_STRATEGIES_STRATEGY": "priority"}, "CELERY"),
    ],
)
def test_the_configuration_wins_in_any_order_and_in_a_spawned_child(app, config, namespace, order):
    steps = {
        "setup": lambda: setup(app, tenant=len),
        "configure": lambda: app.config_from_object(config, namespace=namespace),
        "read": lambda: app.conf.broker_url,
    }
    for step in order:
        steps[step]()
    assert read(app) == Chosen(strategy="priority", share_by="time", fair_share=len)
    in_child = read(pickle.loads(pickle.dumps(app)))
    assert (in_child.strategy, in_child.share_by) == ("priority", "time")
    assert in_child.fair_share("four") == 4


def test_assignments_win_before_and_after(app):
    app.conf.strategies_fair_share_by = "jobs"
    setup(app, tenant=len)
    app.conf.strategies_fair_share = False
    assert read(app) == Chosen(strategy="least_busy", share_by="jobs", fair_share=None)


@pytest.mark.parametrize(("configured", "tenant"), [(True, len), (len, None)])
def test_a_tenant_function_is_never_replaced_by_the_switch(app, configured, tenant):
    app.config_from_object({"strategies_fair_share": configured})
    setup(app, tenant=tenant)
    assert read(app)[2] is len


def test_an_invalid_tenant_is_reported_as_the_setting(app):
    setup(app, tenant="customer")
    with pytest.raises(ImproperlyConfigured, match="strategies_fair_share = 'customer'"):
        read(app)


def test_ranks_do_not_change_the_strategy(app):
    setup(app)
    assert load_settings(app.conf, ranks=["alerts=1"]).strategy == "least_busy"
    app.conf.strategies_ranks = {"alerts": 1}
    assert load_settings(app.conf).strategy == "least_busy"
