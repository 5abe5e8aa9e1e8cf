"""Threads."""

from __future__ import annotations

from tests.compatibility.both import SameAsStock


class TestThreads(SameAsStock):
    pool = "threads"
