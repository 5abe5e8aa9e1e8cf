"""The thread of a Django job. ``tests/system/neighbours/test_django.py`` has real workers and a real database."""

from __future__ import annotations

import asyncio
import sys
import threading
from unittest.mock import Mock

from asgiref.sync import sync_to_async

from celery_strategies.worker.execution import django


def test_each_job_closes_the_connections_of_its_own_thread(monkeypatch):
    closed = []
    monkeypatch.setattr(
        django, "close_connections", lambda: closed.append(threading.current_thread())
    )

    async def run_two_jobs():
        jobs = (sync_to_async(threading.current_thread)() for _ in range(2))
        return await asyncio.gather(*map(django.run_with_own_connections, jobs))

    used = asyncio.run(run_two_jobs())
    assert len(set(used)) == 2
    assert set(closed) == set(used)


def test_a_connection_that_cannot_be_closed_does_not_fail_the_job(monkeypatch, caplog):
    monkeypatch.setenv("DJANGO_SETTINGS_MODULE", "unused")
    # The real module would stay imported, and pytest-celery then expects Django's settings.
    connections = Mock(close_all=Mock(side_effect=OSError("broken pipe")))
    monkeypatch.setitem(sys.modules, "django.db", Mock(connections=connections))
    assert asyncio.run(django.run_with_own_connections(asyncio.sleep(0, "result"))) == "result"
    assert caplog.messages == ["Cannot close Django's database connections"]
