"""In random deployments, light tenants wait no longer than on stock Celery.

``deployments.py`` runs more seeds as a command. ``docs/limitations.md`` lists the known causes of longer waits.
"""

from __future__ import annotations

import pytest

from tests.broker.deployments import RedisBroker, StockBroker, draw_deployment, find_worse, run

SEEDS = range(100)


@pytest.mark.slow
@pytest.mark.parametrize("seed", SEEDS)
def test_a_light_tenant_waits_at_most_twice_as_long_as_on_stock_celery(fleet, clock, seed):
    deployment = draw_deployment(seed)
    ours = run(deployment, RedisBroker(deployment, fleet, clock))
    findings = list(find_worse(deployment, ours, run(deployment, StockBroker(deployment))))
    assert not findings, "\n".join(["", *deployment.description, *findings])
