"""The thread of a Django job. ``tests/neighbours/test_django.py`` has real workers and a real database."""

from __future__ import annotations

import asyncio
import threading

from asgiref.sync import sync_to_async

from celery_strategies.pools import django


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
