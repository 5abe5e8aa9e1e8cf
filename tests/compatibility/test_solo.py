"""The worker itself."""

from __future__ import annotations

from tests.compatibility.both import SameAsStock


class TestSolo(SameAsStock):
    pool = "solo"
