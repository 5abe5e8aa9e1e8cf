"""Tasks for ``test_supervision.py``."""

from __future__ import annotations

from tests.support.project import app  # noqa: F401
