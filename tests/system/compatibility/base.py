"""The tests that compare a strategies worker with a stock worker, inherited once for each pool."""

from __future__ import annotations

from collections.abc import Collection
from typing import Any

import pytest

from tests.system.compatibility import configured_scenarios  # noqa: F401  # Registers more scenarios.
from tests.system.compatibility.compare import find_differences
from tests.system.compatibility.conftest import Pair
from tests.system.compatibility.deployment import Variant
from tests.system.compatibility.flows import FLOWS, PROCESS_FLOWS
from tests.system.compatibility.scenarios import SCENARIOS


def assert_same(observed: tuple[Any, Any]) -> None:
    """Assert that the stock and strategies observations are equal, listing every difference."""
    found = find_differences(*observed)
    assert not found, "\n".join(
        f"{path}\n  stock {stock!r}\n  ours  {ours!r}" for path, (stock, ours) in found.items()
    )


class StockComparison:
    """Base class for the comparisons. Subclasses set ``pool``."""

    pool: str
    variant = Variant()
    #: The scenarios to run, by default all that apply to the pool.
    scenarios: Collection[str] = SCENARIOS

    def pytest_generate_tests(self, metafunc: pytest.Metafunc) -> None:
        """Parametrize the tests with the flows and scenarios that apply to the pool."""
        if "flow" in metafunc.fixturenames:
            more = PROCESS_FLOWS if self.pool == "prefork" else {}
            metafunc.parametrize("flow", [*FLOWS, *more])
        else:
            names = [
                name
                for name, (_, pools) in SCENARIOS.items()
                if self.pool in pools and name in self.scenarios
            ]
            metafunc.parametrize("scenario", names)

    def test_flow_outcome_matches_stock(self, pair: Pair, flow: str) -> None:
        assert_same(pair.get_flow_outcomes(flow))

    def test_scenario_matches_stock(self, pair: Pair, scenario: str) -> None:
        run, _ = SCENARIOS[scenario]
        assert_same(pair.run_scenario(run))
