"""Distribute the tests among xdist's processes, so that all of them finish at about the same time."""

from __future__ import annotations

from collections import defaultdict

import pytest
from xdist.scheduler import LoadFileScheduling

#: The typical seconds that a test takes: with one of these markers, and without.
MARKER_SECONDS = {"medium": 5, "system": 5, "e2e": 2, "slow": 2}
DEFAULT_SECONDS = 0.05


def get_scope(nodeid: str) -> str:
    """Return the name of the tests that one process runs together: those of a file, which may share workers."""
    # In one process, the pages of the documentation would take longer than all other tests.
    return nodeid if "/docs/test_pages.py::" in nodeid else nodeid.partition("::")[0]


def sort_longest_first(items: list[pytest.Item]) -> None:
    """Sort scopes by their estimated time, so that short ones fill the end of a run. A scope keeps its order."""
    seconds: dict[str, float] = defaultdict(float)
    for item in items:
        estimates = (MARKER_SECONDS.get(mark.name, 0) for mark in item.iter_markers())
        seconds[get_scope(item.nodeid)] += max([DEFAULT_SECONDS, *estimates])
    items.sort(key=lambda item: (-seconds[get_scope(item.nodeid)], get_scope(item.nodeid)))


class Scheduling(LoadFileScheduling):
    """Give each scope to the next free process."""

    def _split_scope(self, nodeid: str) -> str:
        return get_scope(nodeid)
