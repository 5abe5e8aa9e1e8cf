"""The control log stays bounded, and a compaction changes nothing for its readers."""

from __future__ import annotations

import os

from celery_strategies.broker.models import QueueOptions, QueueSpec
from celery_strategies.consumer.ipc import control_log
from celery_strategies.consumer.ipc.control_log import (
    AddQueue,
    ControlLog,
    RemoveQueue,
    RevokeTasks,
    SetEvents,
)
from celery_strategies.consumer.ipc.table import SlotTable
from celery_strategies.consumer.system import create_anonymous_file


def test_compaction_keeps_the_queues_the_latest_settings_and_the_newest_revokes(monkeypatch):
    monkeypatch.setattr(control_log, "COMPACTION_INTERVAL", 2000)
    monkeypatch.setattr(control_log, "MAX_REVOKED", 100)
    table = SlotTable(1, (), create_anonymous_file())
    writer = ControlLog(table, create_anonymous_file())
    early, late = ControlLog(table, writer.fd), ControlLog(table, writer.fd)
    for name in "abc":
        writer.broadcast(AddQueue(QueueSpec(name), QueueOptions(), 0))
    early.replay(lambda command: None)
    for command in (RemoveQueue("b"), SetEvents(False), SetEvents(True)):
        writer.broadcast(command)
    for number in range(5000):
        writer.broadcast(RevokeTasks([str(number)]))
    assert os.fstat(writer.fd).st_size < 5000
    for reader in (early, late):
        commands = []
        reader.replay(commands.append)
        assert [queue.name for queue in reader.queues] == ["c", "a"]
        assert [each for each in commands if isinstance(each, SetEvents)] == [SetEvents(True)]
        revoked = [
            id_ for each in commands if isinstance(each, RevokeTasks) for id_ in each.task_ids
        ]
        assert revoked[-100:] == [str(number) for number in range(4900, 5000)]
