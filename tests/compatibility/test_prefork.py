"""Child processes."""

from __future__ import annotations

from tests.compatibility.both import SameAsStock


class TestPrefork(SameAsStock):
    pool = "prefork"
