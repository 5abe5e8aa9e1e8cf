"""A project whose children report what the garbage collector has done, and may do, with their inherited memory."""

from __future__ import annotations

import gc
import weakref
from typing import Any

from celery import signals

from tests.support.project import app, write

garbage: weakref.WeakSet[Cycle] = weakref.WeakSet()


class Cycle:
    def __init__(self) -> None:
        self.itself = self


@signals.worker_before_create_process.connect
def leave_garbage(**_: Any) -> None:
    garbage.add(Cycle())


@signals.worker_process_init.connect
def report(**_: Any) -> None:
    collections = gc.get_stats()[2]["collections"]
    scans_app = any(each is app for each in gc.get_objects())
    write(f"collections={collections} scans_app={scans_app} garbage={len(garbage)}")
