"""The measurements of the benchmarks hold up against what real workers do."""

from __future__ import annotations

import os
import sys
import threading

import psutil
import pytest

from tests.support.processes import count_wakeups
from tests.support.waiting import wait_until


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux has figures for each thread")
def test_wakeups_are_counted_although_a_thread_ends_meanwhile(monkeypatch):
    may_end = threading.Event()
    thread = threading.Thread(target=may_end.wait)
    thread.start()
    list_threads = psutil.Process.threads

    def list_threads_and_end_one(process):
        threads = list_threads(process)
        may_end.set()
        wait_until(lambda: thread.native_id not in [each.id for each in list_threads(process)])
        return threads

    monkeypatch.setattr(psutil.Process, "threads", list_threads_and_end_one)
    assert count_wakeups(os.getpid()) > 0
