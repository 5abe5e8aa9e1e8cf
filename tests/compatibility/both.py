"""The tests of each kind of slots: whatever is done to a stock worker and to ours, both do the same."""

from __future__ import annotations

from typing import Any

import pytest

from tests.compatibility.compare import differences
from tests.compatibility.conftest import Pair
from tests.compatibility.flows import FLOWS, PROCESS_FLOWS
from tests.compatibility.scenarios import SCENARIOS


def same(seen: tuple[Any, Any]) -> None:
    """Fail with all differences between what both sides saw."""
    found = differences(*seen)
    assert not found, "\n".join(
        f"{path}\n  stock {stock!r}\n  ours  {ours!r}" for path, (stock, ours) in found.items()
    )


class SameAsStock:
    """A subclass says in ``pool`` what the slots of both workers are."""

    pool: str

    def pytest_generate_tests(self, metafunc: pytest.Metafunc) -> None:
        """Test what there is to see with such slots."""
        if "flow" in metafunc.fixturenames:
            more = PROCESS_FLOWS if self.pool == "prefork" else {}
            metafunc.parametrize("flow", [*FLOWS, *more])
        else:
            names = [name for name, (_, pools) in SCENARIOS.items() if self.pool in pools]
            metafunc.parametrize("scenario", names)

    def test_a_flow_ends_in_the_same_way(self, pair: Pair, flow: str) -> None:
        same(pair.see_flow(flow))

    def test_a_worker_answers_and_acts_in_the_same_way(self, pair: Pair, scenario: str) -> None:
        run, _ = SCENARIOS[scenario]
        same(pair.see(run))
