"""A signal handler raises its exception at any point of a slot's wait for a coroutine."""

from __future__ import annotations

import asyncio
import gc
import sys
import threading
from contextlib import suppress
from itertools import count

import pytest
from celery.exceptions import SoftTimeLimitExceeded

from celery_strategies.worker.execution import coroutines
from tests.support.waiting import wait_until


@pytest.fixture
def loop(monkeypatch):
    """Return an event loop of the test's own, so that a deadlock cannot reach other tests."""
    thread = coroutines.EventLoopThread()
    monkeypatch.setattr(coroutines, "event_loop", thread)
    yield thread.start()
    thread.close()


@pytest.fixture(autouse=True)
def no_garbage_collection():
    """Keep finalizers out of the slot's thread. Python would drop an exception that is raised in one."""
    gc.disable()
    yield
    gc.enable()


def interrupt_at(point, log):
    """Raise once in this thread, as a signal handler would.

    Python runs handlers when a function begins and when a built-in returns. *point* counts those moments from 0.
    """
    points = count()

    def profile(frame, event, argument):
        if event in ("call", "c_return") and next(points) == point:
            log.append("interrupted")
            raise SoftTimeLimitExceeded

    sys.setprofile(profile)


def run_interrupted_job(loop, point):
    """Run a job whose slot is interrupted at a point, and return what happened, in order."""
    log = []

    async def work():
        log.append("started")
        try:
            await asyncio.sleep(0.15)  # Long enough for the slot to wake once in between.
        finally:
            await asyncio.sleep(0)
            log.append("cleaned up")

    def run_slot():
        with suppress(SoftTimeLimitExceeded):
            interrupt_at(point, log)
            coroutines.run_blocking(job)
            sys.setprofile(None)
        log.append("returned")

    coroutine = work()
    job = coroutines.CoroutineJob(coroutine, "work")
    slot = threading.Thread(target=run_slot, daemon=True)
    slot.start()
    wait_until(lambda: not slot.is_alive(), f"the end of a job interrupted at point {point}")
    # A coroutine that the slot has left behind shows itself here.
    asyncio.run_coroutine_threadsafe(asyncio.sleep(0), loop).result(20)
    wait_until(lambda: len(asyncio.all_tasks(loop)) == 1, "only the lifespans' task to be left")
    coroutine.close()
    return log


def test_a_job_ends_with_its_coroutine_wherever_the_soft_limit_is_raised(loop):
    for point in count():
        log = run_interrupted_job(loop, point)
        assert log[-1] == "returned", f"at point {point}"
        if "interrupted" not in log:
            break
    assert point > 0
    assert log == ["started", "cleaned up", "returned"]
