"""The children of a prefork worker share the memory of its main process."""

from __future__ import annotations

import pytest

from tests.support.waiting import wait_until


@pytest.mark.slow
def test_no_full_garbage_collection_copies_the_memory_that_children_inherit(start_worker, log):
    start_worker(slots=3, project="tests.worker.pools.fork_project")
    wait_until(lambda: len(log.read()) == 3, "the children have started")
    [report] = set(log.read())
    assert report.endswith(" scans_app=False garbage=0")
