"""A stock worker and a strategies worker, shared by the tests of a class."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from typing import Any

import pytest

from tests.system.compatibility.deployment import Deployment, Variant
from tests.system.compatibility.flows import FLOWS, PROCESS_FLOWS

#: Flows that run concurrently in each deployment.
CONCURRENT_FLOWS = 6


class Pair:
    """A stock and a strategies deployment. Flows and scenarios run on both concurrently."""

    def __init__(self, make_folder: Callable[[str], Any], pool: str, variant: Variant) -> None:
        with ThreadPoolExecutor(2) as executor:
            made = [
                executor.submit(Deployment, make_folder(name), pool, variant, stock=name == "stock")
                for name in ("stock", "ours")
            ]
        self.deployments = [future.result() for future in made if not future.exception()]
        self._threads = [
            ThreadPoolExecutor(CONCURRENT_FLOWS, initializer=deployment.app.set_current)
            for deployment in self.deployments
        ]
        self._flows: dict[str, list[Future[Any]]] = {}
        if len(self.deployments) < len(made):
            self.close()
            self._results(made)

    def start_flows(self, names: list[str]) -> None:
        """Publish all flows that the tests will ask for."""
        flows = {**FLOWS, **PROCESS_FLOWS}
        for name in names:
            self._flows[name] = self._submit(
                lambda deployment, flow=flows[name]: deployment.wait_for_outcome(
                    flow().apply_async()
                )
            )

    def get_flow_outcomes(self, name: str) -> tuple[Any, Any]:
        """Return a flow's outcome on the stock worker and on the strategies worker."""
        return self._results(self._flows[name])

    def run_scenario(self, scenario: Callable[[Deployment], Any]) -> tuple[Any, Any]:
        """Wait for all flows, then run a scenario and return both deployments' observations."""
        for futures in self._flows.values():
            for future in futures:
                future.exception()
        return self._results(self._submit(scenario))

    def _submit(self, call: Callable[[Deployment], Any]) -> list[Future[Any]]:
        return [
            threads.submit(call, deployment)
            for threads, deployment in zip(self._threads, self.deployments, strict=True)
        ]

    def _results(self, futures: list[Future[Any]]) -> tuple[Any, Any]:
        errors = [future.exception() for future in futures]
        for name, error in zip(("stock", "strategies"), errors, strict=True):
            if error is not None:
                raise AssertionError(f"in the {name} deployment: {error!r}") from error
        stock, ours = (future.result() for future in futures)
        return stock, ours

    def close(self) -> None:
        for threads in self._threads:
            threads.shutdown(cancel_futures=True)
        for deployment in self.deployments:
            deployment.close()


@pytest.fixture(scope="class")
def pair(
    request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[Pair]:
    pair = Pair(tmp_path_factory.mktemp, request.cls.pool, request.cls.variant)
    wanted = [item.callspec.params for item in request.session.items if item.cls is request.cls]
    pair.start_flows([params["flow"] for params in wanted if "flow" in params])
    yield pair
    pair.close()
