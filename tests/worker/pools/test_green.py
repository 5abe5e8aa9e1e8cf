"""The gevent and eventlet pools."""

from __future__ import annotations

import pytest


@pytest.mark.slow
@pytest.mark.parametrize("pool", ["gevent", "eventlet"])
def test_a_wait_between_two_connection_attempts_blocks_no_other_slot(
    app, start_worker, send, log, pool
):
    start_worker(project="tests.worker.pools.green_project", pool=pool, slots=2)
    app.send_task("reconnect")
    log.wait(1)
    send("other")
    assert log.wait(2) == ["refused", "other"]
