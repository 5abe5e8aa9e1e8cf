"""A stock worker and one of ours, side by side, for all tests of a class."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from typing import Any

import pytest

from tests.compatibility.flows import FLOWS, PROCESS_FLOWS
from tests.compatibility.side import Side

#: So many flows run at once on each side.
AT_ONCE = 12


class Pair:
    """Both sides. What is called runs on both at once, with the app of its side as the current one."""

    def __init__(self, make_folder: Callable[[str], Any], pool: str) -> None:
        with ThreadPoolExecutor(2) as executor:
            made = [
                executor.submit(Side, make_folder(name), pool, stock=name == "stock")
                for name in ("stock", "ours")
            ]
        self.sides = [future.result() for future in made]
        self._threads = [
            ThreadPoolExecutor(AT_ONCE, initializer=side.app.set_current) for side in self.sides
        ]
        self._flows: dict[str, list[Future[Any]]] = {}

    def start_flows(self, names: list[str]) -> None:
        """Publish all flows that the tests will ask for."""
        flows = {**FLOWS, **PROCESS_FLOWS}
        for name in names:
            self._flows[name] = self._submit(
                lambda side, flow=flows[name]: side.story(flow().apply_async())
            )

    def see_flow(self, name: str) -> tuple[Any, Any]:
        """Return what the stock side and what ours saw of a flow."""
        return self._results(self._flows[name])

    def see(self, scenario: Callable[[Side], Any]) -> tuple[Any, Any]:
        """Run a scenario alone, and return what the stock side and what ours saw."""
        for futures in self._flows.values():
            for future in futures:
                future.exception()
        return self._results(self._submit(scenario))

    def _submit(self, call: Callable[[Side], Any]) -> list[Future[Any]]:
        return [
            threads.submit(call, side)
            for threads, side in zip(self._threads, self.sides, strict=True)
        ]

    def _results(self, futures: list[Future[Any]]) -> tuple[Any, Any]:
        errors = [future.exception() for future in futures]
        for name, error in zip(("stock", "our"), errors, strict=True):
            if error is not None:
                raise AssertionError(f"on the {name} side: {error!r}") from error
        stock, ours = (future.result() for future in futures)
        return stock, ours

    def close(self) -> None:
        for threads in self._threads:
            threads.shutdown(cancel_futures=True)
        for side in self.sides:
            side.close()


@pytest.fixture(scope="class")
def pair(
    request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[Pair]:
    pair = Pair(tmp_path_factory.mktemp, request.cls.pool)
    wanted = [item.callspec.params for item in request.session.items if item.cls is request.cls]
    pair.start_flows([params["flow"] for params in wanted if "flow" in params])
    yield pair
    pair.close()
