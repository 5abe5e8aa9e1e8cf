"""Greenlets of gevent."""

from __future__ import annotations

from tests.compatibility.both import SameAsStock


class TestGevent(SameAsStock):
    pool = "gevent"
