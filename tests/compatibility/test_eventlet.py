"""Greenlets of eventlet."""

from __future__ import annotations

from tests.compatibility.both import SameAsStock


class TestEventlet(SameAsStock):
    pool = "eventlet"
