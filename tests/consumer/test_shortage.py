"""Which children give up their connections when a part of their worker is refused one."""

from __future__ import annotations

import time

import pytest

from celery_strategies.broker.pool import StorePool
from celery_strategies.consumer.ipc.table import Phase
from celery_strategies.consumer.slot import Slot


@pytest.mark.parametrize(
    ("indexes", "refused", "connected"),
    [
        ([0, 1, 2, 3], 3, [0, 1]),
        ([0, 1, 2, 3], 0, [1]),
        ([0, 1], 1, [0]),
        ([0], 0, []),
        pytest.param([2, 4, 5, 6], 6, [2, 4], id="shrunk"),
        ([0, 1], "sidecar", []),
    ],
)
def test_two_children_keep_their_connections(make_worker, monkeypatch, indexes, refused, connected):
    context = make_worker(slots=7).context
    context.table.phases[:] = bytes([Phase.UNUSED] * 7)
    monkeypatch.setattr(Slot, "is_orphan", lambda _: False)
    if refused == "sidecar":
        worker = context.table.worker
        worker.disconnected_at = worker.connect_failed_at = time.monotonic()
    slots = {index: Slot(context, index, StorePool(context.broker)) for index in indexes}
    for slot in slots.values():
        slot.is_child_process = True
        slot.fetch((), "priority")
    if refused in slots:
        slots[refused].on_connect_failed()

    def is_connected(slot):
        slot.check_while_idle()
        with slot.stores.acquire() as store:
            return store.connection.is_open()

    assert [index for index, slot in slots.items() if is_connected(slot)] == connected
