"""In random deployments, light tenants wait no longer than on stock Celery.

``DEPLOYMENT_SEEDS=0:1000 pytest tests/broker/test_against_stock.py`` reports each deployment in which they wait
longer. ``docs/limitations.md`` lists the known causes.
"""

from __future__ import annotations

import os

import pytest

from tests.broker.deployments import RedisBroker, compare, draw_deployment, run

SEEDS = range(*map(int, os.environ.get("DEPLOYMENT_SEEDS", "0:100").split(":")))


@pytest.mark.slow
@pytest.mark.parametrize("seed", SEEDS)
def test_a_light_tenant_waits_at_most_twice_as_long_as_on_stock_celery(fleet, clock, seed):
    deployment = draw_deployment(seed)
    findings = list(compare(deployment, run(deployment, RedisBroker(deployment, fleet, clock))))
    assert not findings, "\n".join(["", *deployment.description, *findings])
