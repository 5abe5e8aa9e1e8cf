"""Close Django's database connections in the threads that ``async def`` tasks use.

Celery closes them around each job, but only in the tracer's thread. A connection of another thread would stay open, and
after a restart of the database would fail every later job.
"""

from __future__ import annotations

import asyncio
import os
import sys
from collections.abc import Awaitable
from contextlib import AsyncExitStack
from importlib import import_module
from typing import TypeVar

T = TypeVar("T")


def is_active() -> bool:
    """Return whether the app is a Django project that has loaded the ORM."""
    return "django.db" in sys.modules and bool(os.environ.get("DJANGO_SETTINGS_MODULE"))


def close_connections() -> None:
    """Close the calling thread's database connections, if the app uses Django."""
    if is_active():
        import_module("django.db").connections.close_all()


async def run_with_own_connections(job: Awaitable[T]) -> T:
    """Await a job as Django's ASGI handler does a request: its queries run in one thread, which ends with it."""
    sync = import_module("asgiref.sync")
    async with AsyncExitStack() as stack:
        await stack.enter_async_context(sync.ThreadSensitiveContext())
        try:
            return await job
        finally:
            closing = asyncio.ensure_future(sync.sync_to_async(close_connections)())
            try:
                # A cancelled job's query keeps running, and must not overlap the next job of an ordered sequence.
                await asyncio.shield(closing)
            finally:
                if not closing.done():
                    # Cancelled again, by a hard time limit. Leaving the context could block the event loop, so the
                    # thread instead ends when the context is collected.
                    stack.pop_all()
