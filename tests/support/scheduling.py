"""Distribute the tests among xdist's processes, so that all of them finish at about the same time."""

from __future__ import annotations

from collections import defaultdict

import pytest
from xdist.scheduler import LoadFileScheduling

#: The typical seconds that a test takes: if it is marked slow, and if not.
SLOW_SECONDS, QUICK_SECONDS = 2, 0.05
#: The tests of these files share nothing, and in one process they would take longer than all other tests.
SPLIT_FILES = ("/docs/test_pages.py", "/apps/test_apps.py")


def get_scope(nodeid: str) -> str:
    """Return the name of the tests that one process runs together: those of a file, which may share workers."""
    path = nodeid.partition("::")[0]
    return nodeid if path.endswith(SPLIT_FILES) else path


def sort_longest_first(items: list[pytest.Item]) -> None:
    """Sort scopes by their estimated time, so that short ones fill the end of a run. A scope keeps its order."""
    seconds: dict[str, float] = defaultdict(float)
    for item in items:
        is_slow = item.get_closest_marker("slow")
        seconds[get_scope(item.nodeid)] += SLOW_SECONDS if is_slow else QUICK_SECONDS
    items.sort(key=lambda item: (-seconds[get_scope(item.nodeid)], get_scope(item.nodeid)))


class Scheduling(LoadFileScheduling):
    """Give each scope to the next free process."""

    def _split_scope(self, nodeid: str) -> str:
        return get_scope(nodeid)
